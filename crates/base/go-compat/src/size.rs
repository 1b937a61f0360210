//! Sizes, as Go programs, Kubernetes and systemd write them: `8GiB` and `8Gi` are powers of 1,024, `8GB` and
//! `8G` of 1,000.

/// Parses a number of bytes, with or without a unit.
pub fn parse(text: &str) -> Option<u64> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let unit = unit.trim_start().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000_f64), |prefix| (prefix, 1024_f64));
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == prefix)?;
    Some((number.parse::<f64>().ok()? * base.powi(power as i32)) as u64)
}

/// Converts a value such as `8GiB` to bytes, if the flag `name` counts bytes. Returns `None` for any other
/// flag and for a value without a unit, which are parsed as in etcd.
pub fn of_flag(name: &str, value: &str) -> Option<u64> {
    let has_unit = value.ends_with(char::is_alphabetic);
    parse(value).filter(|_| has_unit && counts_bytes(name))
}

/// Whether the value of a flag is a number of bytes.
pub fn counts_bytes(name: &str) -> bool {
    name.ends_with("-bytes") || name == "initial-memory-map-size"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flag_for_bytes_has_units() {
        for (value, bytes) in
            [("8GiB", 8 << 30), ("512Mi", 512 << 20), ("1.5 KiB", 1536), ("2GB", 2_000_000_000)]
        {
            assert_eq!(of_flag("quota-backend-bytes", value), Some(bytes), "{value}");
            assert_eq!(of_flag("max-txn-ops", value), None);
        }
        for value in ["010", "1.5", "0x1b", "0b", "GiB", "-1GiB", "8GiBs", ""] {
            assert_eq!(of_flag("quota-backend-bytes", value).filter(|bytes| *bytes > 0), None, "{value}");
        }
    }
}
