//! The stored form of an object: compressed, then encrypted. Both steps are optional.
//!
//! A compressed object is a sequence of zstd frames, which `zstd -d` reads. A skippable frame before each one
//! has its length, so that a reader knows when a frame has arrived completely.

use bolt::digest::Digest;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::encryption::{Decryptor, Encryptor, Key, Keys};
use crate::error::Error;
use crate::manifest::{Stored, hex};

/// The maximum size of a frame before compression, in bytes.
const FRAME: usize = 1 << 20;

/// The zstd level. It is the fastest of the usual ones, since a backup shares the CPU with clients' requests.
const LEVEL: i32 = 1;

/// The start of the skippable frame that precedes each compressed frame: zstd's magic number for skippable
/// frames, and the size of the content, which is four bytes.
const LENGTH_FRAME: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0];
/// The size of the skippable frame: its start, and the length of the next frame.
const HEAD: usize = LENGTH_FRAME.len() + 4;

/// Converts an object to its stored form, piece by piece.
pub(crate) struct Encoder {
    /// The bytes of the next frame; none without compression.
    frame: Option<BytesMut>,
    /// The encryptor and the hash of its output; none without encryption.
    encryptor: Option<(Encryptor, Digest)>,
    /// The encoded bytes that [`Encoder::take`] has not returned yet.
    ready: BytesMut,
    stored: Stored,
}

impl Encoder {
    pub(crate) fn new(key: Option<&Key>, zstd: bool) -> Result<Encoder, Error> {
        let encryptor = key.map(Key::encryptor).transpose()?.map(|encryptor| (encryptor, Digest::default()));
        let stored = Stored { size: 0, key: key.map(Key::id), zstd, sha256: None };
        Ok(Encoder { frame: zstd.then(BytesMut::new), encryptor, ready: BytesMut::new(), stored })
    }

    /// An upper bound of the stored size of `size` bytes. It is exact without compression.
    pub(crate) fn bound(&self, size: u64) -> u64 {
        // Data that cannot be compressed grow slightly, by the headers of the frames.
        let size = if self.frame.is_some() { size + size / 8 + 1_024 } else { size };
        if self.encryptor.is_some() { Key::encrypted_size(size) } else { size }
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let Some(frame) = &mut self.frame else { return self.seal(bytes) };
        frame.extend_from_slice(bytes);
        while let Some(buffered) = self.frame.as_mut().filter(|frame| frame.len() >= FRAME) {
            let compressed = compress(&buffered.split_to(FRAME))?;
            self.seal(&compressed)?;
        }
        Ok(())
    }

    /// Removes and returns the next `size` encoded bytes, or `None` if fewer are ready.
    pub(crate) fn take(&mut self, size: usize) -> Option<Bytes> {
        (self.ready.len() >= size).then(|| {
            self.stored.size += size as u64;
            self.ready.split_to(size).freeze()
        })
    }

    /// Returns the remaining bytes, and the description of the whole object.
    pub(crate) fn end(mut self) -> Result<(Bytes, Stored), Error> {
        if let Some(rest) = self.frame.take().filter(|rest| !rest.is_empty()) {
            self.seal(&compress(&rest)?)?;
        }
        if let Some((encryptor, mut hash)) = self.encryptor {
            let sealed = encryptor.end()?;
            hash.update(&sealed);
            self.stored.sha256 = Some(hex(&hash.finish()));
            self.ready.extend_from_slice(&sealed);
        }
        self.stored.size += self.ready.len() as u64;
        Ok((self.ready.freeze(), self.stored))
    }

    /// Appends `bytes` to the output, encrypted if there is a key.
    fn seal(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match &mut self.encryptor {
            Some((encryptor, hash)) => {
                encryptor.add(bytes)?;
                let sealed = encryptor.take();
                hash.update(&sealed);
                self.ready.extend_from_slice(&sealed);
            }
            None => self.ready.extend_from_slice(bytes),
        }
        Ok(())
    }
}

/// Compresses one frame, and checks that it decompresses to the same bytes. Returns the skippable frame with
/// the length, followed by the compressed frame.
fn compress(plain: &[u8]) -> Result<Vec<u8>, Error> {
    let mut compressor = zstd::bulk::Compressor::new(LEVEL).map_err(Error::local)?;
    compressor.include_checksum(true).map_err(Error::local)?;
    let frame = compressor.compress(plain).map_err(Error::local)?;
    if !decompress(&frame).is_ok_and(|back| back == plain) {
        return Err(Error::local(
            "the compressed backup data failed a decompression check; start the member with \
             --backup-compression=none",
        ));
    }
    let mut both = LENGTH_FRAME.to_vec();
    both.put_u32_le(u32::try_from(frame.len()).map_err(Error::local)?);
    both.extend(frame);
    Ok(both)
}

fn decompress(frame: &[u8]) -> Result<Vec<u8>, String> {
    zstd::bulk::decompress(frame, FRAME).map_err(|error| error.to_string())
}

/// Converts a stored object back, piece by piece.
pub(crate) struct Decoder {
    decryptor: Decryptor,
    frames: Frames,
}

/// Splits the decrypted bytes into zstd frames, and decompresses them.
struct Frames {
    name: String,
    /// The incomplete frame; none if the object is not compressed.
    incomplete_frame: Option<BytesMut>,
}

/// Receives the contents of an object in order.
pub(crate) trait Sink: FnMut(Bytes) -> Result<(), Error> {}
impl<F: FnMut(Bytes) -> Result<(), Error>> Sink for F {}

impl Decoder {
    /// Begins to decode the object `name`. `stored` is absent for the objects of the first release: see
    /// `legacy`.
    pub(crate) fn new(name: &str, stored: Option<&Stored>, keys: &Keys) -> Result<Decoder, Error> {
        let decryptor = keys.decryptor(name, stored.and_then(|stored| stored.key.as_deref()))?;
        let incomplete_frame = stored.is_some_and(|stored| stored.zstd).then(BytesMut::new);
        Ok(Decoder { decryptor, frames: Frames { name: name.to_owned(), incomplete_frame } })
    }

    pub(crate) fn add(&mut self, bytes: Bytes, sink: &mut impl Sink) -> Result<(), Error> {
        self.frames.add(self.decryptor.add(bytes)?, sink)
    }

    pub(crate) fn end(mut self, sink: &mut impl Sink) -> Result<(), Error> {
        self.frames.add(self.decryptor.end()?, sink)?;
        match self.frames.incomplete_frame.is_none_or(|rest| rest.is_empty()) {
            true => Ok(()),
            false => Err(Error::damaged(&self.frames.name, "the file is truncated inside a zstd frame")),
        }
    }
}

impl Frames {
    fn add(&mut self, bytes: Bytes, sink: &mut impl Sink) -> Result<(), Error> {
        let Some(incomplete_frame) = &mut self.incomplete_frame else { return sink(bytes) };
        incomplete_frame.extend_from_slice(&bytes);
        while incomplete_frame.len() >= HEAD {
            let length = (&incomplete_frame[LENGTH_FRAME.len()..]).get_u32_le() as usize;
            if !incomplete_frame.starts_with(&LENGTH_FRAME) || length > 2 * FRAME {
                return Err(Error::damaged(&self.name, "a zstd frame has an invalid header"));
            }
            if incomplete_frame.len() < HEAD + length {
                break;
            }
            let frame = incomplete_frame.split_to(HEAD + length);
            sink(decompress(&frame[HEAD..]).map_err(|why| Error::damaged(&self.name, why))?.into())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_form_decodes_to_the_original_and_stays_within_its_bound() {
        let keys = Keys::of([[7; 32]]);
        let text: Vec<u8> = (0..FRAME + 999).map(|at| (at / 50 % 7) as u8).collect();
        let noise: Vec<u8> =
            (0..3_000_u32).flat_map(|at| crate::manifest::sha256(&at.to_le_bytes())).collect();
        for (key, zstd) in [(None, false), (None, true), (keys.first(), false), (keys.first(), true)] {
            for plain in [&text, &noise] {
                let mut encoder = Encoder::new(key, zstd).unwrap();
                let bound = encoder.bound(plain.len() as u64);
                plain.chunks(70_001).try_for_each(|piece| encoder.add(piece)).unwrap();
                let (bytes, stored) = encoder.end().unwrap();
                assert_eq!(stored.size, bytes.len() as u64);
                assert!(if zstd { stored.size < bound } else { stored.size == bound });
                assert_eq!(bytes.len() < plain.len() / 10, zstd && *plain == text);
                let mut back = Vec::new();
                let mut sink = |bytes: Bytes| {
                    back.extend_from_slice(&bytes);
                    Ok(())
                };
                let mut decoder = Decoder::new("x", Some(&stored), &keys).unwrap();
                bytes
                    .chunks(997)
                    .try_for_each(|piece| decoder.add(bytes.slice_ref(piece), &mut sink))
                    .unwrap();
                decoder.end(&mut sink).unwrap();
                assert!(back == *plain);
            }
        }
    }
}
