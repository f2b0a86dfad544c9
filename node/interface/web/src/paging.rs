//! The search box, and tables that are too long for one page.

use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroUsize,
};

use maud::{Markup, html};
use pollux_api::{SearchWords, request_codec::segment};
use serde::Deserialize;

/// The rows, or events, on one page.
pub(crate) const PAGE_ROWS: NonZeroUsize = NonZeroUsize::new(200).expect("not zero");
/// The most problems or tasks on a page. The loss of a rack causes thousands.
const EXCERPT_ROWS: usize = 20;
/// From this many problems or tasks of one kind, the user has to expand their list.
pub(crate) const COLLAPSED_FROM: usize = 3;

/// The query of a page's address.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PageQuery {
    /// The text in the search box.
    pub(crate) q: String,
    /// The filters of the VM table. An empty one matches all.
    pub(crate) tag: String,
    pub(crate) host: String,
    pub(crate) state: String,
    pub(crate) protection: String,
    /// Only the events of this VM. They are filtered by `host`, too.
    pub(crate) vm: String,
    /// The column by which the VM table is sorted, after `-` for descending order.
    pub(crate) sort: String,
    /// The page of the table, from 1.
    pub(crate) page: usize,
    /// Only events before this number.
    pub(crate) before: Option<u64>,
}

/// Removes a prefix length or a port from an IP address, and `tag:` from a tag.
fn bare_word(word: &str) -> String {
    let without_length = word.split_once('/').and_then(|(address, _)| address.parse::<IpAddr>().ok());
    let address = without_length.or_else(|| word.parse::<SocketAddr>().ok().map(|socket| socket.ip()));
    address.map_or_else(|| word.strip_prefix("tag:").unwrap_or(word).to_owned(), |address| address.to_string())
}

impl PageQuery {
    pub(crate) fn words(&self) -> SearchWords {
        SearchWords::new(&self.search_text())
    }

    /// The search in lower case, without what people paste around an address or type before a tag.
    pub(crate) fn search_text(&self) -> String {
        self.q.to_lowercase().split_whitespace().map(bare_word).collect::<Vec<_>>().join(" ")
    }

    /// A link to the same search, filters and order, with another value for one parameter.
    pub(crate) fn link(&self, text: &str, key: &str, value: impl std::fmt::Display) -> Markup {
        let Self { q, tag, host, state, protection, vm, sort, .. } = self;
        let kept = [
            ("q", q),
            ("tag", tag),
            ("host", host),
            ("state", state),
            ("protection", protection),
            ("vm", vm),
            ("sort", sort),
        ];
        let mut href = String::from("?");
        for (name, kept_value) in kept {
            if name != key && !kept_value.is_empty() {
                href += &format!("{name}={}&", segment(kept_value));
            }
        }
        href += &format!("{key}={}", segment(&value.to_string()));
        html! { a href=(href) { (text) } }
    }

    /// The requested page of `rows`, and the links to its neighbours. A page beyond the end is the last one.
    pub(crate) fn page_of<'a, T>(&self, rows: &'a [T]) -> (&'a [T], Markup) {
        let size = PAGE_ROWS.get();
        let pages = rows.len().div_ceil(size).max(1);
        let page = self.page.clamp(1, pages);
        let first = (page - 1) * size;
        let end = rows.len().min(page * size);
        let links = html! {
            @if pages > 1 {
                nav.pager aria-label="Pages of the table" {
                    @if page > 1 { (self.link("Previous", "page", page - 1)) }
                    span { (first + 1) " to " (end) " of " (rows.len()) }
                    @if page < pages { (self.link("Next", "page", page + 1)) }
                }
            }
        };
        (&rows[first..end], links)
    }

    /// The search box. Its script puts the text into the address, and fetches the page again.
    pub(crate) fn search_box(&self, label: &str, found: &str) -> Markup {
        html! {
            search #search {
                input #search-text name="q" type="search" value=(self.q) aria-label=(label) placeholder=(label)
                    data-keep;
                span role="status" { @if !self.words().is_empty() { (found) } }
            }
        }
    }
}

/// The first of `rows`, and a note on the others, which `command` lists.
pub(crate) fn excerpt<'a, T>(rows: &'a [T], command: &str) -> (&'a [T], Markup) {
    let (shown, others) = rows.split_at(rows.len().min(EXCERPT_ROWS));
    (shown, html! { @if !others.is_empty() { p.none { "And " (others.len()) " more: see " code { (command) } "." } } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_keep_the_search_and_stay_within_the_rows() {
        let rows: Vec<usize> = (0..450).collect();
        let page = |page| {
            let (rows, links) = PageQuery { q: "a&b".into(), page, ..PageQuery::default() }.page_of(&rows);
            (rows[0], rows.len(), links.into_string())
        };
        let (first, count, links) = page(2);
        assert_eq!((first, count), (200, 200));
        assert!(links.contains("201 to 400 of 450") && links.contains(r#""?q=a%26b&amp;page=3""#), "{links}");
        assert_eq!((page(0).0, page(usize::MAX).0, page(3).1), (0, 400, 50));
        assert_eq!(PageQuery::default().page_of(&rows[..0]).1.into_string(), "");
    }

    #[test]
    fn pasted_addresses_and_tags_are_searched_bare() {
        let query = PageQuery {
            q: "192.0.2.7/24 192.0.2.8:22 [2001:db8::1]:22 Tag:shop 52:54:00 a/b".into(),
            ..PageQuery::default()
        };
        assert_eq!(query.search_text(), "192.0.2.7 192.0.2.8 2001:db8::1 shop 52:54:00 a/b");
    }
}
