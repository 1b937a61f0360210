//! Concatenates CRC-32C checksums without their bytes.
//!
//! A checksum is a polynomial over GF(2), with x⁰ in its highest bit. Appending `n` bytes multiplies it by
//! x⁸ⁿ and adds their checksum. CRC libraries compute the factor x⁸ⁿ in each call; here it comes from a
//! table.

use std::sync::LazyLock;

/// The polynomial 1.
const ONE: u32 = 1 << 31;

/// The factor for a length of `digit * 256^place` bytes is `POWERS[place][digit]`.
static POWERS: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
    let mut powers = [[ONE; 256]; 4];
    // `unit` is the factor for `256^place` bytes. It begins as x⁸, the factor for one byte.
    let mut unit = ONE >> 8;
    for place in &mut powers {
        for digit in 1..256 {
            place[digit] = multiply(place[digit - 1], unit);
        }
        unit = multiply(place[255], unit);
    }
    powers
});

/// The checksum of two parts in a row, from their checksums `first` and `second`. The second part has
/// `length` bytes.
pub fn concatenate(first: u32, second: u32, length: u32) -> u32 {
    let digits = length.to_le_bytes().into_iter().zip(&*POWERS).filter(|(digit, _)| *digit != 0);
    digits.fold(first, |product, (digit, powers)| multiply(product, powers[usize::from(digit)])) ^ second
}

/// Multiplies two polynomials modulo the CRC-32C polynomial.
fn multiply(one: u32, other: u32) -> u32 {
    let terms = (0..32).map(|bit| u64::from(one) * u64::from(other & 1 << bit));
    let product = terms.fold(0, |sum, term| sum ^ term) << 1;
    // The low 32 bits of the product hold the terms x³² and above, and must be reduced. A CRC computes
    // exactly that remainder, once its initial and final inversions are undone.
    (product >> 32) as u32 ^ !crate::crc32c_append(!0, &(product as u32).to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_of_every_magnitude_agree_with_the_library() {
        let mut random = testkit::Random::new(1);
        for bit in 0..32 {
            let [first, second, length] = [(); 3].map(|()| random.next_u64() as u32);
            for length in [1 << bit, u32::MAX >> bit, (length >> bit).max(1)] {
                let expected = scalar::crc32c_combine(first, second, length as usize);
                assert_eq!(concatenate(first, second, length), expected, "{length} bytes");
            }
        }
    }
}
