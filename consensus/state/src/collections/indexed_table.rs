//! A table that also finds its rows by their content.

use alloc::{sync::Arc, vec::Vec};
use core::{fmt, ops::Deref};

use imbl::OrdSet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Table;

/// A row of an [`IndexedTable`].
pub trait Indexed: Clone {
    /// A property by which rows are found.
    type Term: Ord + Clone;

    /// The terms under which this row is found.
    fn terms(&self) -> Vec<Self::Term>;
}

/// A [`Table`] with an index that is always current. The index is not stored.
#[derive(Clone)]
pub struct IndexedTable<K, V: Indexed> {
    rows: Table<K, V>,
    /// `None` occurs only in queries, where it sorts before all keys.
    index: OrdSet<(V::Term, Option<K>)>,
    /// The row that was last lent out by [`Self::get_mut`], with the terms that the index still has for it.
    borrowed_row: Option<(K, Arc<[V::Term]>)>,
}

impl<K: Ord + Copy, V: Indexed> IndexedTable<K, V> {
    /// The rows with this term, ordered by key.
    pub fn find(&self, term: V::Term) -> impl Iterator<Item = &V> + use<'_, K, V> {
        self.find_keys(term).into_iter().filter_map(|key| self.rows.get(&key))
    }

    /// The keys of those rows.
    pub fn find_keys(&self, term: V::Term) -> Vec<K> {
        // The index is sorted by term, then key. `None` sorts before every key, so the range begins at the term's first
        // row.
        let indexed = self.index.range((term.clone(), None)..).take_while(|(other, _)| *other == term);
        let mut keys: Vec<K> = indexed.filter_map(|(_, key)| *key).collect();

        // The row that `get_mut` last lent out may have changed since it was indexed, so its own terms decide.
        if let Some((lent, _)) = &self.borrowed_row {
            keys.retain(|key| key != lent);
            if self.rows.get(lent).is_some_and(|row| row.terms().contains(&term)) {
                let position = keys.partition_point(|key| key < lent);
                keys.insert(position, *lent);
            }
        }
        keys
    }

    /// The row with this key, for changing it. The caller may change the values by which it is indexed (its terms), so
    /// it is noted as `borrowed_row`, and reindexed later.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let is_lent = self.borrowed_row.as_ref().is_some_and(|(lent, _)| lent == key);
        if !is_lent {
            // Only one row may be out of step with the index.
            self.update_index();
            let indexed_terms = self.rows.get(key)?.terms();
            self.borrowed_row = Some((*key, indexed_terms.into()));
        }
        self.rows.get_mut(key)
    }

    /// Adds or replaces a row.
    pub fn insert(&mut self, key: K, value: V) {
        self.remove(&key);
        self.reindex(key, &[], value.terms());
        self.rows.insert(key, value);
    }

    /// Removes a row, and returns it.
    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        self.update_index();
        let removed = self.rows.remove(key)?;
        self.reindex(*key, &removed.terms(), Vec::new());
        Some(removed)
    }

    /// Brings the index up to date for the row that was lent out. Queries are correct without this, but slower.
    pub(crate) fn update_index(&mut self) {
        if let Some((key, old)) = self.borrowed_row.take() {
            let new = self.rows.get(&key).map(V::terms).unwrap_or_default();
            self.reindex(key, &old, new);
        }
    }

    fn reindex(&mut self, key: K, old: &[V::Term], new: Vec<V::Term>) {
        for term in old.iter().filter(|term| !new.contains(term)) {
            self.index.remove(&(term.clone(), Some(key)));
        }
        for term in new.into_iter().filter(|term| !old.contains(term)) {
            self.index.insert((term, Some(key)));
        }
    }
}

impl<K, V: Indexed> Deref for IndexedTable<K, V> {
    type Target = Table<K, V>;

    fn deref(&self) -> &Table<K, V> {
        &self.rows
    }
}

impl<K: Ord + Copy, V: Indexed> From<Table<K, V>> for IndexedTable<K, V> {
    fn from(rows: Table<K, V>) -> Self {
        let terms = rows.iter().flat_map(|(key, row)| row.terms().into_iter().map(|term| (term, Some(*key))));
        // A tree is built much faster from sorted entries.
        let mut terms: Vec<_> = terms.collect();
        terms.sort_unstable();
        terms.dedup();
        Self { rows, index: terms.into_iter().collect(), borrowed_row: None }
    }
}

impl<K, V: Indexed> Default for IndexedTable<K, V> {
    fn default() -> Self {
        Self { rows: Table::default(), index: OrdSet::new(), borrowed_row: None }
    }
}

impl<K: Ord + Copy, V: Indexed + PartialEq> PartialEq for IndexedTable<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<K: Ord + Copy, V: Indexed + Eq> Eq for IndexedTable<K, V> {}

impl<K: Ord + Copy + fmt::Debug, V: Indexed + fmt::Debug> fmt::Debug for IndexedTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows.fmt(f)
    }
}

impl<K: Ord + Copy, V: Indexed> FromIterator<(K, V)> for IndexedTable<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        Table::from_iter(rows).into()
    }
}

impl<K: Ord + Copy + Serialize, V: Indexed + Serialize> Serialize for IndexedTable<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rows.serialize(serializer)
    }
}

impl<'de, K: Ord + Copy + Deserialize<'de>, V: Indexed + Deserialize<'de>> Deserialize<'de> for IndexedTable<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Table::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use alloc::{collections::BTreeMap, vec};

    use proptest::prelude::*;

    use super::*;

    impl Indexed for u8 {
        type Term = u8;

        fn terms(&self) -> Vec<u8> {
            vec![self % 4, self / 64]
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn index_and_differences_agree_with_a_plain_map(
            initial in proptest::collection::btree_map(0..600_u16, any::<u8>(), 0..500),
            steps in proptest::collection::vec((0..4, 0..600_u16, any::<u8>()), 0..200),
        ) {
            let mut table: IndexedTable<u16, u8> = initial.clone().into_iter().collect();
            let mut model = initial;
            let mut earlier = table.clone();
            let mut touched = BTreeMap::new();
            for (kind, key, value) in steps {
                let before = model.get(&key).copied();
                match kind {
                    0 => {
                        table.insert(key, value);
                        model.insert(key, value);
                    }
                    1 => {
                        table.remove(&key);
                        model.remove(&key);
                    }
                    2 => {
                        for row in [table.get_mut(&key), model.get_mut(&key)].into_iter().flatten() {
                            *row = value;
                        }
                    }
                    _ => {
                        earlier = table.clone();
                        touched.clear();
                    }
                }
                if kind < 3 {
                    touched.entry(key).or_insert(before);
                }

                let term = value % 4;
                prop_assert!(table.find(term).eq(model.values().filter(|row| row.terms().contains(&term))));
                let expected = touched.iter().map(|(key, then)| (*key, [then.as_ref(), model.get(key)]));
                prop_assert!(table.changed_since(&earlier).eq(expected.filter(|(_, rows)| *rows != [None, None])));
            }
        }
    }
}
