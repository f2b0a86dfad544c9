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

/// At most `max` bytes of `text`, without control characters.
pub(crate) fn clip(text: &str, max: usize) -> String {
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
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let whole = units.into_iter().find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    whole.map_or_else(|| format!("{bytes} bytes"), |(shift, unit)| format!("{} {unit}", bytes >> shift))
}

/// `a`, `a and b`, or `a, b, c and 7 more`; empty for an empty list.
pub(crate) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    match names.as_slice() {
        [] | [_] => names.concat(),
        [first @ .., last] if names.len() <= LISTED_MAX => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..LISTED_MAX].join(", "), names.len() - LISTED_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::{clip, list, size};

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
