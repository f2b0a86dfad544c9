//! Replaces IDs with names in messages. Many components know only IDs, such as `node-3`, but users know names.

use alloc::{collections::BTreeSet, string::String};

use crate::{
    ClusterState,
    id::{NodeId, PoolId, ReplicaId, VmId, VolumeId},
};

/// True if the reader may know of a VM or a volume with these tags.
type IsVisible<'a> = &'a dyn Fn(&BTreeSet<String>) -> bool;
/// Finds the name of the object with this number.
type NameLookup = fn(&ClusterState, u64, IsVisible<'_>) -> Option<String>;

/// The display prefix and lookup for each kind of ID.
const KINDS: [(&str, NameLookup); 5] = [
    ("node-", |state, id, _| state.name_of(NodeId(id)).map(String::from)),
    ("vm-", |state, id, is_visible| {
        let vm = state.vms.get(&VmId(id))?;
        is_visible(&vm.spec.annotations().tags).then(|| vm.spec.name.clone())
    }),
    ("pool-", |state, id, _| state.pools.get(&PoolId(id)).map(|pool| state.pool_location(pool.id))),
    ("volume-", |state, id, is_visible| {
        let volume = state.volumes.get(&VolumeId(id))?;
        is_visible(state.tags_of(volume)).then(|| volume.name.clone())
    }),
    ("replica-", |state, id, _| {
        let replica = state.volume_of_replica(ReplicaId(id))?.replicas.get(&ReplicaId(id))?;
        Some(state.pool_location(replica.pool))
    }),
];

impl ClusterState {
    /// `text` with its IDs replaced by names; a replica is named by its location. An ID is left if it is unknown, part
    /// of a path or a longer word, or itself the name of an object.
    #[must_use]
    pub fn resolve_ids(&self, text: &str) -> String {
        self.resolve_visible_ids(text, &|_| true)
    }

    /// Replaces IDs in `text`, such as `node-3`, with the names of their objects. IDs of VMs and volumes whose tags the
    /// reader may not see stay as they are.
    #[must_use]
    pub fn resolve_visible_ids(&self, text: &str, is_visible: IsVisible<'_>) -> String {
        let mut resolved = String::new();
        let mut rest = text;
        let mut within_word = false;
        while let Some(letter) = rest.chars().next() {
            // An ID counts only at the start of a word, not inside a longer name or a path.
            let found = if within_word { None } else { self.id_at(rest, is_visible) };
            let bytes = match found {
                Some((bytes, name)) => {
                    resolved.push_str(&name);
                    bytes
                }
                None => {
                    resolved.push(letter);
                    letter.len_utf8()
                }
            };
            within_word = letter.is_alphanumeric() || "-_./".contains(letter);
            rest = &rest[bytes..];
        }
        resolved
    }

    /// The length of the id with which `text` begins, and the name of its object.
    fn id_at(&self, text: &str, is_visible: IsVisible<'_>) -> Option<(usize, String)> {
        let (prefix, look_up) = KINDS.into_iter().find(|(prefix, _)| text.starts_with(*prefix))?;
        let length = prefix.len() + digits(&text[prefix.len()..]);
        let (id, rest) = text.split_at(length);

        let mut after = rest.chars();
        let continues = match after.next() {
            // The end of a sentence, or of a part of a longer name.
            Some('.') => after.next().is_some_and(char::is_alphanumeric),
            Some(letter) => letter.is_alphanumeric() || "-_".contains(letter),
            None => false,
        };
        // It is only the start of a longer word, or a user has given some object a name that looks like an ID.
        if continues || self.is_name_in_use(id) {
            return None;
        }

        let number = id[prefix.len()..].parse().ok()?;
        let name = look_up(self, number, is_visible)?;
        // The incarnation, as in `node-3/i7`, means nothing to users.
        let incarnation_length = match rest.strip_prefix("/i").map(digits) {
            Some(count) if count > 0 => "/i".len() + count,
            Some(_) | None => 0,
        };
        Some((length + incarnation_length, name))
    }

    /// True if an object has this name.
    fn is_name_in_use(&self, name: &str) -> bool {
        self.nodes.values().any(|node| node.name == name)
            || self.removed_nodes.values().any(|node| node.name == name)
            || self.vm_named(name).is_some()
            || self.pools.values().any(|pool| pool.name == name)
            || self.volume_named(name).is_some()
    }
}

/// The number of digits with which `text` begins.
fn digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}
