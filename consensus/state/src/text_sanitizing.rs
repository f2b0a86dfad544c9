//! Sanitizes and formats text for storage and display.

use alloc::{format, string::String, vec::Vec};

use crate::limits::TEXT_MAX;

/// Names that a list spells out before it counts the rest.
const LISTED_MAX: usize = 3;

/// At most [`TEXT_MAX`] bytes of `text`, on one line and without control characters: text from peers is shown on
/// terminals.
#[must_use]
pub fn sanitize(text: &str) -> String {
    clip(text, TEXT_MAX)
}

/// At most `max` bytes of `text`, with each control character replaced by a space.
#[must_use]
pub fn clip(text: &str, max: usize) -> String {
    let mut kept = String::new();
    for letter in text.chars() {
        let letter = if letter.is_control() { ' ' } else { letter };
        if kept.len() + letter.len_utf8() > max {
            break;
        }
        kept.push(letter);
    }
    kept
}

/// A size, in the largest unit in which it is a whole number.
pub(crate) fn size(bytes: u64) -> String {
    for (shift, unit) in [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")] {
        if bytes > 0 && bytes.trailing_zeros() >= shift {
            return format!("{} {unit}", bytes >> shift);
        }
    }
    format!("{bytes} bytes")
}

/// A time in milliseconds, rounded up to whole seconds, in at most two units: `45 s`, `9 min 30 s`, `2 days`.
#[must_use]
pub fn duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    let days = seconds / 86_400;
    let day_unit = if days == 1 { "day" } else { "days" };
    let parts = [(days, day_unit), (seconds / 3_600 % 24, "h"), (seconds / 60 % 60, "min"), (seconds % 60, "s")];

    let mut from_largest = parts.into_iter().skip_while(|(count, _)| *count == 0);
    let Some((count, unit)) = from_largest.next() else { return "0 s".into() };
    match from_largest.next() {
        Some((rest, smaller_unit)) if rest > 0 => format!("{count} {unit} {rest} {smaller_unit}"),
        Some(_) | None => format!("{count} {unit}"),
    }
}

/// `a`, `a and b`, or `a, b, c and 7 more`; empty for an empty list.
#[must_use]
pub fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    match names.as_slice() {
        [] | [_] => names.concat(),
        [first @ .., last] if names.len() <= LISTED_MAX => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..LISTED_MAX].join(", "), names.len() - LISTED_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::{clip, duration, list, size};

    #[test]
    fn durations_have_at_most_two_units() {
        let texts = [0, 1, 45_000, 570_000, 3_600_000, 3_601_000, 90_061_000, 172_800_000].map(duration);
        assert_eq!(texts, ["0 s", "1 s", "45 s", "9 min 30 s", "1 h", "1 h", "1 day 1 h", "2 days"]);
    }

    #[test]
    fn clip_respects_char_boundaries() {
        assert_eq!(clip("naïve", 3), "na");
        assert_eq!(clip("naïve", 4), "naï");
    }

    #[test]
    fn control_characters_become_spaces() {
        assert_eq!(clip("\u{1b}[2Jgone\n", 40), " [2Jgone ");
    }

    #[test]
    fn sizes_use_whole_units() {
        let cases =
            [(10 << 30, "10 GiB"), (1536 << 20, "1536 MiB"), (4096, "4 KiB"), (1 << 40, "1 TiB"), (513, "513 bytes")];
        cases.into_iter().for_each(|(bytes, text)| assert_eq!(size(bytes), text));
        assert_eq!(size(0), "0 bytes");
    }

    #[test]
    fn long_lists_are_cut_short() {
        let cases = [
            ("", ""),
            ("a", "a"),
            ("a b", "a and b"),
            ("a b c", "a, b and c"),
            ("a b c d", "a, b, c and 1 more"),
            ("a b c d e f", "a, b, c and 3 more"),
        ];
        cases.into_iter().for_each(|(names, text)| assert_eq!(list(names.split_whitespace()), text));
    }
}
