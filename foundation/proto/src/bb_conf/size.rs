//! Sizes with units.

/// Further decimal places are worth less than a byte, even in PiB.
const DECIMALS_MAX: usize = 18;

/// Parses a size such as `4096`, `1.5TiB` or `100 GB` into bytes, rounded down.
///
/// `KB` to `PB` are powers of 1000. `KiB` to `PiB`, `Ki` to `Pi` and `K` to `P` are powers of 1024.
/// Letter case does not matter.
///
/// # Errors
/// A message that quotes `text`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let invalid = || format!("{text:?} is not a size such as 512MiB, 1.5TiB or 100GB");
    let end = text.find(|c: char| !c.is_ascii_digit() && !"._".contains(c)).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let number = number.replace('_', "");
    let (whole, decimals) = number.split_once('.').unwrap_or((&number, ""));
    if whole.is_empty() && decimals.is_empty() || decimals.contains('.') {
        return Err(invalid());
    }
    if unit.starts_with(',') {
        return Err(format!(
            "the comma in {text:?} is ambiguous; use a decimal point and no thousands separator"
        ));
    }
    let unit_bytes = unit_bytes(&unit.trim().to_ascii_lowercase()).ok_or_else(invalid)?;
    // "1.500" and "20.000" lack their unit, or have a thousands separator.
    let is_grouped =
        (1..=3).contains(&whole.len()) && !whole.starts_with('0') && decimals.len() == 3;
    if unit_bytes == 1 && (is_grouped || decimals.bytes().any(|digit| digit != b'0')) {
        return Err(invalid());
    }
    let (fraction, scale) = decimals
        .bytes()
        .take(DECIMALS_MAX)
        .fold((0, 1), |(sum, scale), digit| (sum * 10 + u128::from(digit - b'0'), scale * 10_u128));
    let whole = if whole.is_empty() { Some(0) } else { whole.parse::<u64>().ok() };
    let bytes = whole.map(|whole| u128::from(whole) * unit_bytes + fraction * unit_bytes / scale);
    let bytes = bytes.and_then(|bytes| u64::try_from(bytes).ok());
    bytes.ok_or_else(|| format!("{text:?} is not a size below 16 EiB"))
}

fn unit_bytes(unit: &str) -> Option<u128> {
    if ["", "b", "byte", "bytes"].contains(&unit) {
        return Some(1);
    }
    let (power, suffix) =
        (1..).zip("kmgtp".chars()).find_map(|(power, k)| Some((power, unit.strip_prefix(k)?)))?;
    match suffix {
        "" | "i" | "ib" => Some(1024_u128.pow(power)),
        "b" => Some(1000_u128.pow(power)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_fractions_and_binary_or_decimal_units() {
        for (text, bytes) in [
            ("12", 12),
            ("1_048_576 bytes", 1 << 20),
            ("64M", 64 << 20),
            ("65536 KiB", 64 << 20),
            ("1.5TiB", 3 << 39),
            (".5gi", 1 << 29),
            ("3.84TB", 3_840_000_000_000),
            (" 100\u{a0}GB ", 100_000_000_000),
            ("0.1k", 102),
            ("1.0000000000000000000000000000000000000000001PiB", 1 << 50),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn malformed_ambiguous_and_huge_sizes_are_rejected() {
        for text in
            ["", ".", "GiB", "-1G", "1.2.3G", "1.5", "20.000", "1 000 GB", "3 parsecs", "1é"]
        {
            assert!(parse_size(text).is_err_and(|why| why.contains("not a size such")), "{text}");
        }
        assert!(parse_size("1,5TiB").is_err_and(|why| why.contains("decimal point")));
        for text in ["16384PiB", "18446744073709551616"] {
            assert!(parse_size(text).is_err_and(|why| why.contains("16 EiB")), "{text}");
        }
    }
}
