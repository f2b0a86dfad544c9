//! Human-readable numbers and durations. Pure.

/// A time: `640 ms`, `1.3 s`, `94 s` or `5 min 20 s`. It is rounded up, so that more than a limit never looks like the
/// limit.
#[must_use]
pub fn format_ms(ms: u64) -> String {
    let tenths = ms.div_ceil(100);
    let seconds = ms.div_ceil(1_000);
    match (ms, seconds % 60) {
        (..1_000, _) => format!("{ms} ms"),
        (..10_000, _) => format!("{}.{} s", tenths / 10, tenths % 10),
        (..120_000, _) => format!("{seconds} s"),
        (_, 0) => format!("{} min", seconds / 60),
        (_, rest) => format!("{} min {rest} s", seconds / 60),
    }
}

/// A number with commas between the thousands.
#[must_use]
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_short_and_rounded_up() {
        let spans = [0, 999, 1_000, 1_340, 2_001, 9_999, 94_000, 119_001, 120_000, 320_000].map(format_ms);
        let read = ["0 ms", "999 ms", "1.0 s", "1.4 s", "2.1 s", "10.0 s", "94 s", "120 s", "2 min", "5 min 20 s"];
        assert_eq!(spans, read);
    }

    #[test]
    fn thousands_are_comma_separated() {
        assert_eq!([0, 999, 1_000, 31_204, 1_234_567].map(format_count), ["0", "999", "1,000", "31,204", "1,234,567"]);
    }
}
