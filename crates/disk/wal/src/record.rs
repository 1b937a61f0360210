//! Records: frame, checksum, and the messages they carry.
//!
//! A record on disk is an 8-byte little-endian frame, a `walpb.Record`, and zeros up to a multiple of
//! eight, so that a frame never straddles a sector. The low 56 bits of the frame are the length of the
//! message; if zeros follow it, the top byte is `0x80` plus their count. A frame of zero is the end.
//!
//! The message is `08 kind  10 crc  1a length data`. The checksum is CRC-32C over the data of this record and
//! of all records before it, back to the first segment. It covers neither the kind nor the frame, so decoding
//! is strict: exactly these fields in this order, filling the frame.

use raft::codec::{self, DecodeError, Head};
use raft::{ConfState, Entry, HardState, Index, NUMBER_LIMIT, SnapshotMeta, Term};

/// Bytes of a frame.
pub(crate) const FRAME: usize = 8;

/// Upper bound for the length of a record header: kind, checksum, length of the data.
pub(crate) const MAX_HEADER: usize = 2 + 6 + 11;

/// The kind of a record, with its number on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Metadata = 1,
    Entry = 2,
    State = 3,
    Crc = 4,
    Snapshot = 5,
}

impl Kind {
    fn from_number(n: u64) -> Option<Kind> {
        Some(match n {
            1 => Kind::Metadata,
            2 => Kind::Entry,
            3 => Kind::State,
            4 => Kind::Crc,
            5 => Kind::Snapshot,
            _ => return None,
        })
    }
}

// ---------------------------------------------------------------- writing

/// Encodes records into a buffer that is reused.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    pub(crate) buf: Vec<u8>,
    /// The checksum chain up to the last record encoded.
    pub(crate) crc: u32,
}

impl Encoder {
    pub(crate) fn metadata(&mut self, metadata: &[u8]) {
        self.record(Kind::Metadata, Some([metadata, &[]]));
    }

    /// Writes a reservation: a checksum record which states that the file has at least `length` bytes for as
    /// long as it is the last segment. As the first record of a segment it also continues the checksum chain.
    /// etcd ignores the data of such a record.
    pub(crate) fn reservation(&mut self, length: u64) {
        let length = u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
        self.record(Kind::Crc, Some([&length, &reservation_check(length)]));
    }

    /// The first record of a batch, which proves that everything before it in this segment was synced. etcd
    /// reads it as a checksum record, which may stand anywhere.
    pub(crate) fn mark(&mut self, seq: u64, offset: u64) {
        let proof = mark_proof(self.crc, seq, offset);
        self.record(Kind::Crc, Some([&proof, &[]]));
    }

    pub(crate) fn entry(&mut self, entry: &Entry) {
        self.record(Kind::Entry, Some([&codec::entry_head(entry)[..], &entry.data]));
    }

    pub(crate) fn state(&mut self, state: &HardState) {
        self.record(Kind::State, Some([&state.encode()[..], &[]]));
    }

    /// A `walpb.Snapshot`.
    pub(crate) fn snapshot(&mut self, meta: &SnapshotMeta) {
        // `Head` encodes protobuf fields by their numbers, without an allocation.
        let mut head = Head::default();
        head.number(1, meta.index.0);
        head.number(2, meta.term.0);
        let mut conf = Vec::new();
        // The initial marker at index 0 has no configuration, as in etcd.
        if meta.index.0 > 0 {
            conf = meta.conf_state.encode();
            head.length(3, conf.len());
        }
        self.record(Kind::Snapshot, Some([&head[..], &conf]));
    }

    /// Takes the data in two parts, so that an entry's payload is copied only once.
    pub(crate) fn record(&mut self, kind: Kind, data: Option<[&[u8]; 2]>) {
        let [front, back] = data.unwrap_or_default();
        if kind != Kind::Crc {
            self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, front), back);
        }
        let mut header = Head::default();
        header.number(1, kind as u64);
        header.number(2, u64::from(self.crc));
        if data.is_some() {
            header.length(3, front.len() + back.len());
        }
        let len = header.len() + front.len() + back.len();
        let pad = (8 - len % 8) % 8;
        let frame = if pad == 0 { len as u64 } else { len as u64 | (0x80 | pad as u64) << 56 };
        self.buf.reserve(FRAME + len + pad);
        self.buf.extend_from_slice(&frame.to_le_bytes());
        self.buf.extend_from_slice(&header);
        self.buf.extend_from_slice(front);
        self.buf.extend_from_slice(back);
        self.buf.extend_from_slice(&[0; 8][..pad]);
    }
}

/// The data of a mark: its offset, and a checksum over segment, offset and chain. `seq` is the segment's
/// number. So a copy of a mark at another place, such as in a WAL that a client has stored as a value, is not
/// mistaken for a real mark.
pub(crate) fn mark_proof(crc: u32, seq: u64, offset: u64) -> [u8; 8] {
    let mut proof = [0; 8];
    proof[..4].copy_from_slice(&(offset as u32).to_le_bytes());
    let mut check = crc32c::crc32c(b"cairn sync mark");
    check = crc32c::crc32c_append(check, &seq.to_le_bytes());
    check = crc32c::crc32c_append(check, &offset.to_le_bytes());
    check = crc32c::crc32c_append(check, &crc.to_le_bytes());
    proof[4..].copy_from_slice(&check.to_le_bytes());
    proof
}

/// The checksum chain does not cover checksum records, so a reservation has this checksum of its own.
fn reservation_check(length: [u8; 4]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(b"cairn reservation"), &length).to_le_bytes()
}

// ---------------------------------------------------------------- reading

/// The length in a reservation; `None` for any other record.
pub(crate) fn decode_reservation(kind: Kind, data: &[u8]) -> Option<u64> {
    let (length, check) = data.split_first_chunk().filter(|_| kind == Kind::Crc)?;
    (check == reservation_check(*length)).then(|| u32::from_le_bytes(*length).into())
}

/// The lengths of the message and of its padding. `None` if the frame is invalid; a zero frame has length
/// zero.
pub(crate) fn decode_frame(frame: u64) -> Option<(u64, u64)> {
    let len = frame & (u64::MAX >> 8);
    let pad = match (frame >> 56) as u8 {
        0 => 0,
        top @ 0x81..=0x87 => u64::from(top & 7),
        _ => return None,
    };
    (len.wrapping_add(pad) % 8 == 0).then_some((len, pad))
}

/// The fixed part of a record: kind, stored checksum, and the offset of the data in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) crc: u32,
    pub(crate) data_at: usize,
}

/// Reads the header from the first bytes of a message of `len` bytes. The length is on disk twice, in the
/// frame and before the data; both must agree.
pub(crate) fn decode_header(front: &[u8], len: u64) -> Result<Header, &'static str> {
    let mut fields = Fields { rest: front };
    // A protobuf key is the field number times 8, plus the wire type: 0 for a varint, 2 for bytes.
    let kind = fields.expect_varint(1 << 3).ok_or("the record has no type field")?;
    let kind = Kind::from_number(kind).ok_or("the record has an unknown type")?;
    let crc = fields.expect_varint(2 << 3).ok_or("the record's checksum field is malformed")?;
    let crc = u32::try_from(crc).map_err(|_| "the record's checksum field is malformed")?;
    let used = front.len() - fields.rest.len();
    if used as u64 == len {
        return Ok(Header { kind, crc, data_at: used });
    }
    let data = fields.expect_varint(3 << 3 | 2).ok_or("the record's data field is malformed")?;
    let used = front.len() - fields.rest.len();
    if (used as u64).checked_add(data) != Some(len) {
        return Err("the record's two length fields do not match");
    }
    Ok(Header { kind, crc, data_at: used })
}

pub(crate) fn decode_entry(data: &[u8]) -> Result<Entry, &'static str> {
    let entry = Entry::decode(data).map_err(|error| match error {
        DecodeError::Senseless(_) => {
            "the Raft entry has an invalid type, or an index or term that is out of range"
        }
        _ => "the Raft entry is malformed",
    })?;
    if entry.term.0 == 0 || entry.index.0 == 0 {
        return Err("the Raft entry has no term or no index");
    }
    Ok(entry)
}

/// The term and index of an entry, without a copy of its payload.
pub(crate) fn entry_place(data: &[u8]) -> Result<(Term, Index), &'static str> {
    codec::entry_place(data).map_err(|_| "the Raft entry is malformed")
}

pub(crate) fn decode_state(data: &[u8]) -> Result<HardState, &'static str> {
    let state = HardState::decode(data).map_err(|error| match error {
        DecodeError::Senseless(_) => "the Raft hard state has a term or commit index that is out of range",
        _ => "the Raft hard state is malformed",
    })?;
    if state.term.0 == 0 { Err("the Raft hard state has no term") } else { Ok(state) }
}

pub(crate) fn decode_snapshot(data: &[u8]) -> Result<SnapshotMeta, &'static str> {
    const BAD: &str = "the snapshot record is malformed";
    let mut meta = SnapshotMeta { conf_state: ConfState::default(), index: Index(0), term: Term(0) };
    let mut fields = Fields { rest: data };
    let mut seen = 0;
    while let Some(key) = fields.key() {
        match key {
            0x08 => meta.index = Index(fields.varint().ok_or(BAD)?),
            0x10 => meta.term = Term(fields.varint().ok_or(BAD)?),
            0x1a => {
                meta.conf_state = ConfState::decode(fields.bytes().ok_or(BAD)?).map_err(|_| BAD)?;
            }
            _ => return Err(BAD),
        }
        seen += 1;
    }
    // Index and term are both required, and are zero only together.
    if seen < 2 || (meta.index.0 == 0) != (meta.term.0 == 0) {
        return Err(BAD);
    }
    if meta.index.0 >= NUMBER_LIMIT || meta.term.0 >= NUMBER_LIMIT {
        return Err("the snapshot record has an index or term that is out of range");
    }
    Ok(meta)
}

/// A strict reader of the fields of `walpb` messages. Keys are one byte, since every field number is below
/// 16.
struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    fn key(&mut self) -> Option<u8> {
        let (&key, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(key)
    }

    fn expect_varint(&mut self, key: u8) -> Option<u64> {
        (self.key()? == key).then(|| self.varint()).flatten()
    }

    fn varint(&mut self) -> Option<u64> {
        let mut value = 0u64;
        for (i, &byte) in self.rest.iter().enumerate().take(10) {
            value |= u64::from(byte & 0x7f) << (7 * i);
            if byte < 0x80 {
                // The tenth byte holds one bit, and no writer encodes leading zeros.
                if (i == 9 && byte > 1) || (i > 0 && byte == 0) {
                    return None;
                }
                self.rest = &self.rest[i + 1..];
                return Some(value);
            }
        }
        None
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        let (bytes, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(bytes)
    }
}
