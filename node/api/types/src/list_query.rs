//! Filters and paging for the lists of VMs, volumes and events.

use std::num::NonZeroUsize;

use serde::Deserialize;

use crate::request_codec::{ReadQuery, segment};

/// Query parameters of a list of VMs or volumes. Lists are sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ListQuery {
    /// Only objects whose name contains this text, in any letter case.
    pub name: Option<String>,
    /// Only VMs that run on this node or, if stopped, have their home there; only volumes with a replica there.
    pub node: Option<String>,
    /// Only VMs with all of these comma-separated tags, and their volumes.
    pub tag: Option<String>,
    /// Only names after this one. For the next page, give the last name of the previous page.
    pub start_after: Option<String>,
    /// At most this many objects. A shorter page is the last one.
    pub limit: Option<NonZeroUsize>,
    /// Return the last state that this node knew, instead of failing without a quorum.
    pub stale: bool,
    /// Ignored.
    #[schemars(skip)]
    pub wait_ms: u64,
    /// Ignored.
    #[schemars(skip)]
    pub after: Option<u64>,
    /// Ignored.
    #[schemars(skip)]
    pub from: u64,
}

impl ListQuery {
    /// The requested page of `objects`, sorted by name. The caller applies [`Self::node`] and [`Self::tag`].
    pub fn page<'a, T>(&self, objects: impl Iterator<Item = &'a T>, name_of: impl Fn(&T) -> &str) -> Vec<&'a T> {
        let part = self.name.as_deref().map(str::to_lowercase);
        let matches = |name: &str| {
            self.start_after.as_deref().is_none_or(|last| name > last)
                && part.as_deref().is_none_or(|part| name.to_lowercase().contains(part))
        };
        let mut page: Vec<&T> = objects.filter(|object| matches(name_of(object))).collect();
        page.sort_unstable_by(|one, other| name_of(one).cmp(name_of(other)));
        page.truncate(self.limit.map_or(usize::MAX, NonZeroUsize::get));
        page
    }

    /// True if an object with these tags passes [`Self::tag`].
    pub fn matches_tags(&self, has: impl Fn(&str) -> bool) -> bool {
        self.tag.iter().flat_map(|tags| tags.split(',')).all(|tag| has(&tag.trim().to_lowercase()))
    }

    /// `path` with the filters and paging of this query.
    #[must_use]
    pub fn append_to(&self, path: &str) -> String {
        let limit = self.limit.map(|limit| limit.to_string());
        let all = [
            ("name", &self.name),
            ("node", &self.node),
            ("tag", &self.tag),
            ("start_after", &self.start_after),
            ("limit", &limit),
        ];
        let mut parameters = Vec::new();
        for (key, value) in all {
            if let Some(value) = value {
                parameters.push(format!("{key}={}", segment(value)));
            }
        }
        if parameters.is_empty() { path.to_owned() } else { format!("{path}?{}", parameters.join("&")) }
    }
}

impl From<&ListQuery> for ReadQuery {
    fn from(query: &ListQuery) -> Self {
        Self { stale: query.stale, ..Self::default() }
    }
}

/// Query parameters of the list of events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EventsQuery {
    /// Longest wait for a matching event, in milliseconds.
    pub wait_ms: u64,
    /// Only events after this number.
    pub after: Option<u64>,
    /// Only events before this number.
    pub before: Option<u64>,
    /// At most this many events: with `after` the oldest ones, otherwise the newest.
    pub limit: Option<NonZeroUsize>,
    /// Only events of this VM.
    pub vm: Option<String>,
    /// With `vm`, also those of its present volumes.
    pub with_volumes: bool,
    /// Only events of this node.
    pub node: Option<String>,
    /// Only events whose text or user contains each of these words, in any letter case.
    pub search: Option<String>,
    /// Ignored: events need no quorum.
    pub stale: bool,
    /// Ignored.
    #[schemars(skip)]
    pub from: u64,
}

/// The words of a search.
#[derive(Debug, Clone, Default)]
pub struct SearchWords {
    lowercase: Vec<String>,
}

impl SearchWords {
    /// Splits a search as a user types it.
    #[must_use]
    pub fn new(search: &str) -> Self {
        Self { lowercase: search.split_whitespace().map(str::to_lowercase).collect() }
    }

    /// True if there are no words, so that everything matches.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lowercase.is_empty()
    }

    /// True if the text contains each word, in any letter case. It is built only if there are words.
    pub fn matches(&self, text: impl FnOnce() -> String) -> bool {
        if self.is_empty() {
            return true;
        }
        let text = text().to_lowercase();
        self.lowercase.iter().all(|word| text.contains(word))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 5] = ["web-2", "db", "web-10", "Web-1", "mail"];

    fn page(query: &ListQuery) -> Vec<&'static str> {
        query.page(NAMES.iter(), |name| name).into_iter().copied().collect()
    }

    #[test]
    fn pages_cover_the_filtered_list_once() {
        let first = ListQuery { name: Some("WEB".into()), limit: NonZeroUsize::new(2), ..ListQuery::default() };
        assert_eq!(page(&first), ["Web-1", "web-10"]);
        assert_eq!(page(&ListQuery { start_after: Some("web-10".into()), ..first.clone() }), ["web-2"]);
        // The last object of the previous page may have been deleted.
        assert_eq!(page(&ListQuery { start_after: Some("e".into()), ..first }), ["web-10", "web-2"]);
        assert_eq!(page(&ListQuery::default()).len(), NAMES.len());
    }

    #[test]
    fn filters_stay_text_in_the_query() {
        let query = ListQuery { name: Some("a&limit=1".into()), node: Some("n1".into()), ..ListQuery::default() };
        assert_eq!(query.append_to("/v1/vms"), "/v1/vms?name=a%26limit%3D1&node=n1");
        assert_eq!(ListQuery::default().append_to("/v1/vms"), "/v1/vms");
    }
}
