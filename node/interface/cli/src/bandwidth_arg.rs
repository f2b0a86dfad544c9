//! Parses rates in bytes or bits per second. The unit is required, since a bare number is ambiguous.

use bytesize::ByteSize;

use crate::exit::CliError;

/// `100MB`, `1GiB`, `800Mbit` or `10Gbit`, each optionally with `/s`: bytes per second.
pub(crate) fn rate(text: &str) -> Result<u64, CliError> {
    let help = || CliError::usage("give a rate with its unit, such as 100MB or 1Gbit (per second)");
    let text = text.replace(',', ".");
    let plain = text.trim().trim_end_matches("/s").trim_end_matches("ps").trim();
    if plain.chars().all(|letter| letter.is_ascii_digit() || letter == '.') {
        return Err(help());
    }
    // A bit count has the same prefixes as a byte size.
    let (size, units_per_byte) = match plain.strip_suffix("bit") {
        Some(bits) if bits.ends_with(|letter: char| letter.is_ascii_alphabetic()) => (format!("{bits}B"), 8),
        Some(bits) => (bits.to_owned(), 8),
        None => (plain.to_owned(), 1),
    };
    let rate = size.parse::<ByteSize>().map_err(|_| help())?.as_u64() / units_per_byte;
    if rate == 0 { Err(help()) } else { Ok(rate) }
}

/// Formats a rate with a suitable unit.
pub(crate) fn rate_text(bytes_per_s: u64) -> String {
    format!("{}/s", super::output::bytes(bytes_per_s))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_and_bits_are_told_apart() {
        let rates = ["100MB", "100 MB/s", "1GiB", "800Mbit", "10Gbit/s", "1.5GB", "500kB"].map(rate);
        let expected = [100_000_000, 100_000_000, 1 << 30, 100_000_000, 1_250_000_000, 1_500_000_000, 500_000];
        assert_eq!(rates, expected.map(Ok));
    }

    #[test]
    fn ambiguous_or_invalid_rates_are_rejected() {
        for text in ["100", "", "fast", "10 apples", "0MB", "-5MB"] {
            assert!(rate(text).is_err_and(|why| why.message.contains("unit")), "{text:?}");
        }
    }
}
