//! Parses rates in bytes or bits per second. The unit is required, since a bare number is ambiguous.

use crate::exit::CliError;

/// Parses a flag's rate into bytes per second.
pub(crate) fn rate(text: &str) -> Result<u64, CliError> {
    pollux_api::size::rate(text).map_err(|error| CliError::usage(error.to_string()))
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
        assert_eq!(["800Mbps", "800mbps", "800Mb/s", "100MBps", "100mb"].map(rate), [100_000_000; 5].map(Ok));
    }

    #[test]
    fn ambiguous_or_invalid_rates_are_rejected() {
        for text in ["100", "", "fast", "10 apples", "0MB", "-5MB"] {
            assert!(rate(text).is_err_and(|why| why.message.contains("unit")), "{text:?}");
        }
    }
}
