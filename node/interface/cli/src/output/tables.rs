//! Tables without borders, fitted to the terminal.

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

/// Narrowest terminal that tables are fitted to, in columns.
const WIDTH_MIN: u16 = 60;
/// Space between columns.
const GAP: u16 = 2;

/// Renders rows under a header. `right` lists the right-aligned, numeric columns.
pub(crate) fn table<const N: usize>(
    head: [&str; N],
    right: &[usize],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    render(Some(&head.map(str::to_owned)), right, rows.into_iter().map(Vec::from).collect(), width())
}

/// Names and values, one pair per line.
pub(crate) fn list(rows: impl IntoIterator<Item = (&'static str, String)>) -> String {
    render(None, &[], rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect(), width())
}

/// The columns of the terminal on standard output; nothing is fitted when there is none.
fn width() -> Option<u16> {
    rustix::termios::tcgetwinsize(std::io::stdout()).ok().map(|size| size.ws_col.max(WIDTH_MIN))
}

/// Wraps cells so that the rows fit `width`, shrinking the widest column first. Words are never split, since a split
/// address cannot be copied or searched for, so the table may exceed the terminal.
fn fit(head: Option<&[String]>, rows: &mut [Vec<String>], width: usize) {
    let count = rows.iter().map(Vec::len).max().unwrap_or_default();
    let column_width = |column: usize, separator: char| {
        let heading = head.and_then(|head| head.get(column)).map_or(0, |name| name.chars().count());
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| longest_part(cell, separator)).fold(heading, usize::max)
    };
    // A column starts as wide as its longest line, and can shrink to its longest word.
    let mut widths: Vec<usize> = (0..count).map(|column| column_width(column, '\n')).collect();
    let widths_min: Vec<usize> = (0..count).map(|column| column_width(column, ' ')).collect();

    let gaps = count.saturating_sub(1) * usize::from(GAP);
    loop {
        let total = widths.iter().sum::<usize>() + gaps;
        if total <= width {
            break;
        }
        let shrinkable = (0..count).filter(|&column| widths[column] > widths_min[column]);
        let Some(widest) = shrinkable.max_by_key(|&column| widths[column]) else { break };
        widths[widest] = widths[widest].saturating_sub(total - width).max(widths_min[widest]);
    }

    for row in rows {
        for (cell, width) in row.iter_mut().zip(&widths) {
            if longest_part(cell, '\n') > *width {
                *cell = wrap_words(cell, *width);
            }
        }
    }
}

/// The length of the longest part of `text` between separators, in characters.
fn longest_part(text: &str, separator: char) -> usize {
    text.split(separator).map(|part| part.chars().count()).max().unwrap_or_default()
}

/// Wraps text at word boundaries, to at most `width` characters where possible.
fn wrap_words(text: &str, width: usize) -> String {
    let mut lines = String::new();
    let mut line_length = 0;
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if line_length > 0 {
            let fits = line_length + 1 + length <= width;
            lines.push(if fits { ' ' } else { '\n' });
            line_length = if fits { line_length + 1 } else { 0 };
        }
        lines.push_str(word);
        line_length += length;
    }
    lines
}

fn render(head: Option<&[String]>, right: &[usize], mut rows: Vec<Vec<String>>, width: Option<u16>) -> String {
    if let Some(width) = width {
        fit(head, &mut rows, usize::from(width));
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if let Some(head) = head {
        table.set_header(head);
    }
    for row in rows {
        // An empty cell would move the reader's eye, and `cut`, to the wrong column.
        table.add_row(row.into_iter().map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }));
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, GAP));
        if right.contains(&index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm_table(width: Option<u16>) -> String {
        let long = "stopped: the guest switched itself off and said nothing more about it";
        let rows = [["web", "7", "running"], ["database", "12", ""], ["c", "1", long]];
        let rows = rows.iter().map(|row| row.map(str::to_owned).to_vec()).collect();
        render(Some(&["NAME", "GEN", "STATE"].map(str::to_owned)), &[1], rows, width)
    }

    #[test]
    fn a_table_is_aligned_and_has_no_borders_and_no_holes() {
        insta::assert_snapshot!(vm_table(None), @r"
        NAME      GEN  STATE
        web         7  running
        database   12  -
        c           1  stopped: the guest switched itself off and said nothing more about it
        ");
    }

    #[test]
    fn a_table_fits_a_narrow_terminal() {
        let text = vm_table(Some(WIDTH_MIN));
        assert!(text.lines().all(|line| line.chars().count() <= usize::from(WIDTH_MIN)), "{text}");
        assert!(text.contains("nothing more"), "{text}");
    }

    #[test]
    fn widest_column_wraps_without_splitting_words() {
        let long = "fd00:78::a:b:c:d, 10.78.0.10, and 299 more";
        let rows = vec![vec!["addresses".to_owned(), long.to_owned()], vec!["state".to_owned(), "running".to_owned()]];
        assert_eq!(
            render(None, &[], rows.clone(), Some(30)),
            "addresses  fd00:78::a:b:c:d,\n           10.78.0.10, and 299\n           more\nstate      running\n"
        );
        // If the words do not fit, the terminal wraps the line, not the table.
        let text = render(None, &[], rows, Some(20));
        assert!(text.contains("addresses  fd00:78::a:b:c:d,\n"), "{text}");
    }
}
