//! Distinguishes a torn tail, which a crash can leave, from damage, which it cannot.
//!
//! A power loss during a sync leaves any subset of the sectors of that batch; the others read as before, and
//! since the log only grows into zeros, they are zeros. So in a torn batch the first bad record has at least
//! one sector that is all zeros from the record on. A flipped bit or a misplaced sector does not look like
//! that, unless the batch has such a sector of its own ([`could_look_torn`]).
//!
//! Only the last batch can be torn. Every batch begins with a mark, which is written after everything before
//! it was synced. A mark behind the bad record proves that the record had been durable and may have been
//! acknowledged, so the log is refused and not cut.

use crate::error::WalError;
use crate::record::{self, FRAME, Header, Kind, MAX_HEADER};
use crate::segment::{Reader, SECTOR};

/// The kind of the first bad record in the last segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BadRecord {
    /// Sectors of the last batch are missing; nothing in it was acknowledged.
    Torn,
    /// Anything else, and the reason.
    Damaged(String),
}

/// Whether one flipped bit could make this batch, written at `offset`, look torn. That is so if the batch's
/// part of some sector has at most one bit set, or if a sector ends with eight bytes that could be a frame
/// with one bit set. Clearing that bit leaves only zeros up to the end of the sector, as if the sector had
/// not been written.
pub(crate) fn could_look_torn(batch: &[u8], offset: u64) -> bool {
    let has_two_bits = |bytes: &[u8]| {
        let mut bits = 0;
        bytes.iter().any(|byte| {
            bits += byte.count_ones();
            bits >= 2
        })
    };
    let is_one_bit = |frame: &[u8; FRAME]| u64::from_le_bytes(*frame).is_power_of_two();
    let (first, rest) = batch.split_at(batch.len().min((SECTOR - offset % SECTOR) as usize));
    let sectors = || std::iter::once(first).chain(rest.chunks(SECTOR as usize));
    // The test for a frame skips the last sector, since a batch never ends with a frame.
    !sectors().all(has_two_bits) || sectors().rev().skip(1).filter_map(<[u8]>::last_chunk).any(is_one_bit)
}

/// Classifies the bad record at which `reader` stopped, in the last segment, whose number is `seq`. `marked`
/// is false for segments written by etcd, whose batches have no marks.
pub(crate) fn classify(reader: &mut Reader<'_>, seq: u64, marked: bool) -> Result<BadRecord, WalError> {
    if let Err(reason) = explained_by_missing_sectors(reader)? {
        return Ok(BadRecord::Damaged(reason));
    }
    let (mark, record) = find_records_behind(reader, seq)?;
    if let Some(offset) = mark {
        let reason = format!(
            "the record is unreadable, although it had been synced before the later write at byte {offset}"
        );
        return Ok(BadRecord::Damaged(reason));
    }
    // Without marks a valid record further on may belong to the same torn batch or to a later one.
    if let (false, Some(offset)) = (marked, record) {
        let reason = format!(
            "the record is unreadable, but a valid record follows at byte {offset}; if etcd was stopped by \
             a power loss, start etcd once so that it repairs its WAL"
        );
        return Ok(BadRecord::Damaged(reason));
    }
    Ok(BadRecord::Torn)
}

/// Whether missing sectors explain the bad record at the reader's position; if not, the reason why it is bad.
fn explained_by_missing_sectors(reader: &mut Reader<'_>) -> Result<Result<(), String>, WalError> {
    let at = reader.at;
    let left = reader.size - at;
    if left < FRAME as u64 {
        return Ok(Ok(()));
    }
    let frame = reader.bytes(at, FRAME as u64)?.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
    if frame == 0 {
        // The frame's sector is missing, so the rest of that sector must be zeros too.
        let sector_end = (at / SECTOR + 1) * SECTOR;
        return Ok(match reader.next_nonzero(at)? {
            Some(offset) if offset < sector_end => Err(format!(
                "the record's length field is zero, but more data follows in the same sector, at byte \
                 {offset}"
            )),
            _ => Ok(()),
        });
    }
    let Some((len, pad)) = record::decode_frame(frame) else {
        return Ok(Err("the record's length field is malformed".into()));
    };
    let body = at + FRAME as u64;
    // True if the record, by its frame, extends past the end of the file.
    let short = len.checked_add(pad).is_none_or(|whole| whole > left - FRAME as u64);
    let end = if short { reader.size } else { body + len };
    let front_len = len.min(MAX_HEADER as u64).min(end - body);
    let front = reader.bytes(body, front_len)?;
    if let Err(reason) = record::decode_header(front, len) {
        // All of the header, or its second part, may lie in a missing sector.
        let next_sector = (body / SECTOR + 1) * SECTOR;
        let first_missing = body < end && is_missing(reader, body)?;
        let straddles = next_sector < body + MAX_HEADER as u64 && next_sector < end;
        let second_missing = straddles && is_missing(reader, next_sector)?;
        let cut_short = end - body < MAX_HEADER as u64 && short && !is_whole_record(reader, body)?;
        if !(first_missing || second_missing || cut_short) {
            return Ok(Err(reason.into()));
        }
        return Ok(Ok(()));
    }
    if short {
        // The header is valid and the file ends before the record does: the file never grew that far.
        return Ok(Ok(()));
    }
    let mut from = body;
    while from < end {
        if is_missing(reader, from)? {
            return Ok(Ok(()));
        }
        from = (from / SECTOR + 1) * SECTOR;
    }
    Ok(Err("the record fails its checksum, and an interrupted write cannot explain that".into()))
}

/// Whether there are only zeros from `from`, which is inside the file, to the end of its sector.
fn is_missing(reader: &mut Reader<'_>, from: u64) -> Result<bool, WalError> {
    let to = ((from / SECTOR + 1) * SECTOR).min(reader.size);
    Ok(reader.bytes(from, to - from)?.iter().all(|&b| b == 0))
}

/// Whether the few bytes from `body` to the end of the file are a complete record with data. If so, the
/// record's frame is damaged, and the file was not truncated.
fn is_whole_record(reader: &mut Reader<'_>, body: u64) -> Result<bool, WalError> {
    let rest = reader.bytes(body, reader.size - body)?;
    let has_data =
        |len| record::decode_header(&rest[..len], len as u64).is_ok_and(|header| header.data_at < len);
    Ok((1..=rest.len()).any(has_data))
}

/// Searches behind the bad record, and returns two offsets: that of the first mark, and that of the first
/// *pair* of records in which the second continues the checksum chain of the first. A record can be validated
/// only by such a pair, because the bad record has broken the chain.
fn find_records_behind(reader: &mut Reader<'_>, seq: u64) -> Result<(Option<u64>, Option<u64>), WalError> {
    let mut pair = None;
    let mut at = reader.at + FRAME as u64;
    while let Some(offset) = reader.next_nonzero(at)? {
        at = offset / 8 * 8;
        if let Some((header, next)) = header_at(reader, at)? {
            if is_mark(reader, at, header, seq)? {
                return Ok((Some(at), pair));
            }
            if pair.is_none() && continues(reader, header.crc, next)? {
                pair = Some(at);
            }
        }
        at += FRAME as u64;
    }
    Ok((None, pair))
}

/// Reads the header of a record at `at`, if its frame and header agree, and the offset behind the record.
fn header_at(reader: &mut Reader<'_>, at: u64) -> Result<Option<(Header, u64)>, WalError> {
    let left = reader.size.saturating_sub(at + FRAME as u64);
    if at + FRAME as u64 > reader.size {
        return Ok(None);
    }
    let frame = reader.bytes(at, FRAME as u64)?.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
    let Some((len, pad)) = record::decode_frame(frame).filter(|&(len, _)| len > 0) else { return Ok(None) };
    if len.checked_add(pad).is_none_or(|whole| whole > left) {
        return Ok(None);
    }
    let body = at + FRAME as u64;
    let front = reader.bytes(body, len.min(MAX_HEADER as u64))?;
    Ok(record::decode_header(front, len).ok().map(|header| (header, body + len + pad)))
}

fn is_mark(reader: &mut Reader<'_>, at: u64, header: Header, seq: u64) -> Result<bool, WalError> {
    // The data that a mark at this position must have.
    let proof = record::mark_proof(header.crc, seq, at);
    let data_at = at + (FRAME + header.data_at) as u64;
    let fits = header.kind == Kind::Crc && data_at + proof.len() as u64 <= reader.size;
    Ok(fits && reader.bytes(data_at, proof.len() as u64)? == proof)
}

/// Whether the record at `at` is valid, and continues the checksum chain `crc`.
fn continues(reader: &mut Reader<'_>, crc: u32, at: u64) -> Result<bool, WalError> {
    let Some((header, next)) = header_at(reader, at)? else { return Ok(false) };
    let data_at = at + (FRAME + header.data_at) as u64;
    // The padding, whose length is in the frame, is not part of the data.
    let frame = reader.bytes(at, FRAME as u64)?.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
    let pad = record::decode_frame(frame).map_or(0, |(_, pad)| pad);
    let data = reader.bytes(data_at, next - pad - data_at)?;
    Ok(match header.kind {
        Kind::Crc => header.crc == crc,
        _ => header.crc == crc32c::crc32c_append(crc, data),
    })
}
