//! HTML widgets shared by the pages.

use maud::{Markup, html};
use pollux_api::{UserView, request_codec::segment};
use pollux_display::units::{age, format_time};

/// The severity of a state. Each has its own symbol as well as a colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusSeverity {
    Good,
    Busy,
    Warning,
    Bad,
    Off,
}

impl StatusSeverity {
    pub(crate) const fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Busy => "busy",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Off => "off",
        }
    }
}

pub(crate) fn badge(tone: StatusSeverity, text: &str) -> Markup {
    html! { span.badge.(tone.class()) { (text) } }
}

/// Renders a daemon message, with backticked text as code.
pub(crate) fn prose(text: &str) -> Markup {
    html! {
        @for (index, piece) in text.split('`').enumerate() {
            // Every second piece lies between two backticks.
            @if index % 2 == 1 { code { (piece) } } @else { (piece) }
        }
    }
}

pub(crate) fn ago(now: u64, then: u64) -> Markup {
    let text = if now.saturating_sub(then) < 1_000 { "now".to_owned() } else { format!("{} ago", age(now, then)) };
    html! { time datetime=(format_time(then)) title=(format_time(then)) { (text) } }
}

/// A date and time in UTC, which `assets/parts.js` turns into the user's own.
pub(crate) fn local_time(at: u64) -> Markup {
    html! { time.local datetime=(format_time(at)) { (format_time(at)) } }
}

pub(crate) fn vm_link(name: &str) -> Markup {
    html! { a href={ "/vms/" (segment(name)) } { (name) } }
}

pub(crate) fn host_link(name: &str) -> Markup {
    html! { a href={ "/hosts/" (segment(name)) } { (name) } }
}

pub(crate) fn volume_link(name: &str) -> Markup {
    html! { a href={ "/volumes/" (segment(name)) } { (name) } }
}

/// Users with limits have no recycle bin.
pub(crate) fn recycle_bin_link(user: &UserView) -> Markup {
    html! { @if !user.is_limited() { a.button href="/recycle-bin" { "Recycle bin" } } }
}

/// A part that is too slow for each refresh. `assets/parts.js` loads it, and again when `version` changes.
pub(crate) fn lazy_part(url: &str, version: u64) -> Markup {
    html! { div id={ (url) "@" (version) } data-keep data-part=(url) { p.none { "Reading the repository…" } } }
}

/// Each leads to the VMs that have it.
pub(crate) fn tags(tags: &[String]) -> Markup {
    html! { @for tag in tags { a.tag href={ "/vms?tag=" (segment(tag)) } { (tag) } " " } }
}

/// A part of a page, with the buttons that belong to its heading.
pub(crate) fn section(id: &str, title: &str, buttons: &Markup, content: &Markup) -> Markup {
    html! {
        section id=(id) aria-labelledby={ (id) "-title" } {
            header { h2 id={ (id) "-title" } { (title) } .buttons { (buttons) } }
            (content)
        }
    }
}

/// A usage bar with its label.
pub(crate) fn meter(part: u64, total: u64, text: &str) -> Markup {
    html! {
        span.meter { meter aria-hidden="true" value=(part) max=(total) high=(total / 10 * 9) optimum="0" {} (text) }
    }
}

/// Names with their values; those without one are left out.
pub(crate) fn property_list(rows: impl IntoIterator<Item = (&'static str, String)>) -> Markup {
    html! { dl.facts { @for (name, value) in rows { @if !value.is_empty() { dt { (name) } dd { (prose(&value)) } } } } }
}

pub(crate) fn count(number: usize, one: &str) -> String {
    format!("{number} {one}{}", if number == 1 { "" } else { "s" })
}

/// A row of a table: its id, which keeps the focus in it while rows come and go, and its cells.
pub(crate) type Row<const N: usize> = (String, [Markup; N]);

/// A table whose first column names its rows. On a phone each row is a card, with the headings beside the values.
pub(crate) fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = Row<N>>, none: &str) -> Markup {
    let head = html! {
        @for heading in headings {
            th scope="col" { @if heading.is_empty() { span.unseen { "Actions" } } @else { (heading) } }
        }
    };
    table_with_headings(&head, headings, rows, none)
}

/// A [`table`] with these cells in its head.
pub(crate) fn table_with_headings<const N: usize>(
    head: &Markup,
    headings: [&str; N],
    rows: impl IntoIterator<Item = Row<N>>,
    none: &str,
) -> Markup {
    let rows: Vec<_> = rows.into_iter().collect();
    html! {
        @if rows.is_empty() {
            p.none { (prose(none)) }
        } @else {
            table {
                thead { tr { (head) } }
                tbody {
                    @for (id, cells) in rows {
                        tr id=(id) {
                            @for (column, (cell, heading)) in cells.iter().zip(headings).enumerate() {
                                @if column == 0 {
                                    th scope="row" { (cell) }
                                } @else {
                                    td data-label=(heading) { (cell) }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}
