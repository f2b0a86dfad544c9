//! Parses human-readable sizes and rates.

/// A text that is not a valid amount of bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ByteSizeParseError {
    #[error("{0} is not a size; write it as 512M, 10G or 1.5T (powers of 1024)")]
    InvalidSize(String),
    #[error("{0} is not an amount of memory; write it as 512M or 2G")]
    InvalidMemory(String),
    #[error("{0} is too large")]
    TooLarge(String),
    #[error("{0} is not a whole number of MiB")]
    FractionalMib(String),
    #[error("give a rate with its unit, such as 100MB or 1Gbit (per second)")]
    InvalidRate,
}

/// Parses a size: `512M`, `10g`, `1.5TiB`, `10GB`, `1,5 G`. Units are powers of 1024, and required, since a bare number
/// is ambiguous.
///
/// # Errors
/// The text is not a size.
pub fn size(text: &str) -> Result<u64, ByteSizeParseError> {
    let invalid = || ByteSizeParseError::InvalidSize(text.to_owned());
    let text = text.trim();
    let is_numeric = |letter: char| letter.is_ascii_digit() || letter == '.' || letter == ',';
    let unit_start = text.find(|letter| !is_numeric(letter)).unwrap_or(text.len());
    let (number, unit) = text.split_at(unit_start);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "k" | "kb" | "kib" | "ki" => 10,
        "m" | "mb" | "mib" | "mi" => 20,
        "g" | "gb" | "gib" | "gi" => 30,
        "t" | "tb" | "tib" | "ti" => 40,
        _ => return Err(invalid()),
    };

    let (whole, fraction) = match number.split_once(['.', ',']) {
        // Ambiguous: thousands separator or decimal comma.
        Some((_, fraction)) if fraction.len() == 3 && number.contains(',') => return Err(invalid()),
        Some(parts) => parts,
        None => (number, "0"),
    };
    let whole: u64 = whole.parse().map_err(|_| invalid())?;
    let numerator: u64 = fraction.parse().map_err(|_| invalid())?;
    let decimal_places = u32::try_from(fraction.len()).map_err(|_| invalid())?;
    let denominator = 10u64.checked_pow(decimal_places).ok_or_else(invalid)?;

    let too_large = || ByteSizeParseError::TooLarge(text.to_owned());
    let whole_bytes = whole.checked_mul(1 << shift).ok_or_else(too_large)?;
    let fraction_bytes = numerator.checked_mul(1 << shift).ok_or_else(too_large)? / denominator;
    whole_bytes.checked_add(fraction_bytes).ok_or_else(too_large)
}

/// An amount of memory in MiB: a bare number of them, or a [`size`].
///
/// # Errors
/// The text is not an amount of memory.
pub fn memory_mib(text: &str) -> Result<u64, ByteSizeParseError> {
    const MIB: u64 = 1 << 20;
    if let Ok(mib) = text.trim().parse::<u64>() {
        if mib.checked_mul(MIB).is_none() {
            return Err(ByteSizeParseError::TooLarge(format!("{text} MiB")));
        }
        return Ok(mib);
    }

    let bytes = match size(text) {
        Ok(bytes) => bytes,
        Err(error @ ByteSizeParseError::TooLarge(_)) => return Err(error),
        Err(_) => return Err(ByteSizeParseError::InvalidMemory(text.to_owned())),
    };
    if bytes.is_multiple_of(MIB) { Ok(bytes / MIB) } else { Err(ByteSizeParseError::FractionalMib(text.to_owned())) }
}

/// `100MB`, `1GiB`, `800Mbit`, `100Mb` or `1Gbps`, each optionally with `/s`: bytes per second.
///
/// # Errors
/// The text is not a rate, or has no unit.
pub fn rate(text: &str) -> Result<u64, ByteSizeParseError> {
    let text = text.replace(',', ".");
    let plain = text.trim().trim_end_matches("/s").trim_end_matches("ps").trim();
    if plain.chars().all(|letter| letter.is_ascii_digit() || letter == '.') {
        return Err(ByteSizeParseError::InvalidRate);
    }

    // People who write `mb` in lower case mean bytes, unless it is `mbps`.
    let is_bits = |number: &&str| text.trim().ends_with("bps") || number.ends_with(['K', 'M', 'G', 'T']);
    // A bit count has the same prefixes as a byte size.
    let bits = plain.strip_suffix("bit").or_else(|| plain.strip_suffix('b').filter(is_bits));
    let (size, units_per_byte) = match bits {
        Some(bits) if bits.ends_with(|letter: char| letter.is_ascii_alphabetic()) => (format!("{bits}B"), 8),
        Some(bits) => (bits.to_owned(), 8),
        None => (plain.to_owned(), 1),
    };
    let rate =
        size.parse::<bytesize::ByteSize>().map_err(|_| ByteSizeParseError::InvalidRate)?.as_u64() / units_per_byte;
    if rate == 0 { Err(ByteSizeParseError::InvalidRate) } else { Ok(rate) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_a_unit() {
        let sizes = ["512M", "512MiB", "10G", "1.5T", "4K", "0.5 G"].map(size);
        let expected = [512 << 20, 512 << 20, 10 << 30, 3 << 39, 4 << 10, 1 << 29];
        assert_eq!(sizes, expected.map(Ok));
        for invalid in
            ["10", "", "G", "-1G", "1.G.5", "ten G", ".", "99999999999T", "1.99999999999999999999G", "10Gbit"]
        {
            assert!(size(invalid).is_err(), "{invalid} was accepted");
        }
    }

    #[test]
    fn common_size_spellings_are_accepted() {
        for typed in ["10g", "10GB", "10gb", "10Gi", "10GiB", " 10 G "] {
            assert_eq!(size(typed), Ok(10 << 30), "{typed}");
        }
        assert_eq!(size("1,5G"), Ok(3 << 29));
        assert!(matches!(size("1,500G"), Err(ByteSizeParseError::InvalidSize(_))), "the comma is ambiguous");
    }

    #[test]
    fn memory_takes_mib_or_a_unit() {
        let amounts = ["512", "512M", "512 MiB", "2G", "1TiB", "2gb", "1,5G"].map(memory_mib);
        assert_eq!(amounts, [Ok(512), Ok(512), Ok(512), Ok(2048), Ok(1 << 20), Ok(2048), Ok(1536)]);
        for invalid in
            ["", "M", "-1", "1.3G", "512K", "7766777767776677", "99999999999999999999", "18446744073709551615T"]
        {
            assert!(memory_mib(invalid).is_err(), "{invalid}");
        }
    }
}
