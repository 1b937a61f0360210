//! CRC-32C, the checksum of etcd's WAL and hashes, and of Cairn's rows and pages.
//!
//! A long value is checksummed four times on its way to the disk, and once for each read. The library
//! `crc-fast` computes the sums with vector instructions, which is twice as fast for such values as the
//! processor's CRC instruction alone.

mod concatenate;

pub use concatenate::concatenate;
use crc_fast::{CrcAlgorithm, Digest};

/// For fewer bytes, `crc-fast` needs more instructions than the CRC instruction alone, unless the processor
/// has AVX-512.
const MIN_VECTORIZED: usize = 1 << 10;

/// The checksum of these bytes.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// The checksum of earlier bytes, whose checksum is `earlier`, followed by these bytes.
pub fn crc32c_append(earlier: u32, bytes: &[u8]) -> u32 {
    if bytes.len() < MIN_VECTORIZED {
        return scalar::crc32c_append(earlier, bytes);
    }
    // A finished checksum is the inverted state of its computation.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!earlier));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_and_alignment_agrees_with_another_library() {
        let mut random = testkit::Random::new(1);
        let bytes: Vec<u8> = (0..70_000).map(|_| random.next_u64() as u8).collect();
        for length in (0..2_000).chain((2_000..69_000).step_by(997)) {
            let part = &bytes[random.below(64_usize)..][..length];
            let earlier = random.next_u64() as u32;
            assert_eq!(crc32c(part), scalar::crc32c(part), "{length} bytes");
            assert_eq!(crc32c_append(earlier, part), scalar::crc32c_append(earlier, part), "{length} bytes");
        }
    }
}
