//! Concatenates CRC-32C checksums without their bytes.
//!
//! A checksum is a polynomial over GF(2), with x⁰ in its highest bit. Appending `n` bytes multiplies it by x⁸ⁿ
//! and adds their checksum. `crc32c::crc32c_combine` computes that power in each call; here it comes from a table.

const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// The factor for a length of `digit * 256^place` bytes is `POWERS[place][digit]`.
static POWERS: [[u32; 256]; 4] = {
    let mut powers = [[ONE; 256]; 4];
    let mut unit = ONE >> 8;
    let mut place = 0;
    while place < 4 {
        let mut digit = 1;
        while digit < 256 {
            powers[place][digit] = multiply(powers[place][digit - 1], unit);
            digit += 1;
        }
        unit = multiply(powers[place][255], unit);
        place += 1;
    }
    powers
};

/// The checksum of two parts, of which the second has `length` bytes.
pub(crate) fn concatenate(first: u32, second: u32, length: u32) -> u32 {
    let digits = length.to_le_bytes().into_iter().zip(&POWERS).filter(|(digit, _)| *digit != 0);
    digits.fold(first, |product, (digit, powers)| multiply(product, powers[usize::from(digit)])) ^ second
}

const fn multiply(mut one: u32, mut other: u32) -> u32 {
    let mut product = 0;
    while one != 0 {
        product ^= other * (one >> 31);
        one <<= 1;
        other = (other >> 1) ^ (POLYNOMIAL * (other & 1));
    }
    product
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
                let expected = crc32c::crc32c_combine(first, second, length as usize);
                assert_eq!(concatenate(first, second, length), expected, "{length} bytes");
            }
        }
    }
}
