//! An HTML builder that escapes text.

use std::fmt::{Display, Write as _};

/// The text so far. Markup is a part of the program; everything else is escaped, in attributes, too.
#[derive(Debug, Default)]
pub(super) struct Html(String);

impl Html {
    /// Adds markup.
    pub(super) fn tag(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Adds text, as a part of the page or within the quotes of an attribute.
    pub(super) fn text(&mut self, text: impl Display) -> &mut Self {
        // Writing to a string cannot fail.
        let _ = write!(Escaped(&mut self.0), "{text}");
        self
    }

    /// Adds the position and width of a box on a timeline of `total_ms`, as an attribute.
    pub(super) fn position(&mut self, from_ms: u64, to_ms: u64, total_ms: u64) -> &mut Self {
        // In thousandths of a percent, which is finer than any screen.
        let part = |ms: u64| ms.min(total_ms).saturating_mul(100_000) / total_ms.max(1);
        let (left, right) = (part(from_ms), part(to_ms));
        let percent = |part: u64| format!("{}.{:03}%", part / 1_000, part % 1_000);
        self.tag(" style=\"left:")
            .text(percent(left))
            .tag(";width:")
            .text(percent(right.saturating_sub(left)))
            .tag("\"")
    }

    /// Begins a table with these columns.
    pub(super) fn columns(&mut self, columns: &[&'static str]) {
        self.tag("<table>\n<thead><tr>");
        for column in columns.iter().copied() {
            self.tag("<th>").tag(column).tag("</th>");
        }
        self.tag("</tr></thead>\n<tbody>\n");
    }

    /// Adds a cell, labelled with its column for screens too narrow for the header.
    pub(super) fn cell(&mut self, column: &'static str, text: impl Display) {
        self.tag("<td data-column=\"").tag(column).tag("\">").text(text).tag("</td>");
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }
}

/// Escapes whatever is written.
struct Escaped<'a>(&'a mut String);

impl std::fmt::Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for letter in text.chars() {
            match letter {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                '\'' => self.0.push_str("&#39;"),
                '\n' | '\t' => self.0.push(letter),
                // Bidirectional controls would reverse the text that follows.
                '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => self.0.push('\u{fffd}'),
                _ if letter.is_control() => self.0.push('\u{fffd}'),
                _ => self.0.push(letter),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped_in_content_and_attributes() {
        let mut html = Html::default();
        html.tag("<b title=\"").text("\" onclick='x'").tag("\">").text("<script>&\u{0}\u{202e}").tag("</b>");
        let wanted = "<b title=\"&quot; onclick=&#39;x&#39;\">&lt;script&gt;&amp;\u{fffd}\u{fffd}</b>";
        assert_eq!(html.into_text(), wanted);
    }

    #[test]
    fn a_box_stays_on_its_line() {
        let placed = |from, to, whole| {
            let mut html = Html::default();
            html.position(from, to, whole);
            html.into_text()
        };
        assert_eq!(placed(2_500, 5_000, 10_000), " style=\"left:25.000%;width:25.000%\"");
        assert_eq!(placed(9_000, 30_000, 10_000), " style=\"left:90.000%;width:10.000%\"");
        assert_eq!(placed(5, 3, 0), " style=\"left:0.000%;width:0.000%\"");
    }
}
