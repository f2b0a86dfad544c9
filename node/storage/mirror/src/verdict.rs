//! Decides which replicas are wrong when their digests of a piece differ (safety rule 29).

use alloc::collections::{BTreeMap, BTreeSet};

use pollux_wire::id::ReplicaId;

use crate::request::DiskRangeDigest;

/// What a comparison does about a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaRepair {
    /// It only reports it.
    Off,
    /// The content that most replicas have replaces the others. Without a majority nothing is copied.
    Majority,
    /// The content of this replica replaces the others, except where a majority contradicts it.
    From(ReplicaId),
}

/// The result for one piece.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// The digest of the majority. Without one, that of the source of the repair, or else of the authority.
    pub(crate) reference: DiskRangeDigest,
    pub(crate) has_majority: bool,
    /// The replicas with another digest.
    pub(crate) differing: BTreeSet<ReplicaId>,
    /// True if they are to be overwritten.
    pub(crate) repairs: bool,
}

impl Verdict {
    /// `None` without any digest.
    pub(crate) fn of(
        digests: &BTreeMap<ReplicaId, DiskRangeDigest>,
        authority: ReplicaId,
        repair: ReplicaRepair,
    ) -> Option<Self> {
        let votes = |digest: &DiskRangeDigest| digests.values().filter(|other| *other == digest).count();
        let majority = digests.values().find(|digest| 2 * votes(digest) > digests.len());
        let trusted = match repair {
            ReplicaRepair::Off => None,
            ReplicaRepair::Majority => majority,
            ReplicaRepair::From(source) => digests.get(&source).filter(|own| majority.is_none_or(|most| most == *own)),
        };

        // The authority only says which unacknowledged write wins after a crash. Its disk rots like any other.
        let reference = *majority.or(trusted).or(digests.get(&authority)).or(digests.values().next())?;
        let differing: BTreeSet<_> =
            digests.iter().filter(|(_, digest)| **digest != reference).map(|(id, _)| *id).collect();
        Some(Self {
            reference,
            has_majority: majority.is_some(),
            repairs: trusted.is_some() && !differing.is_empty(),
            differing,
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::{ReplicaRepair::*, *};

    /// The replicas count from 1, which is the authority.
    fn compare(contents: &[u8], repair: ReplicaRepair) -> Verdict {
        let digests = (1..).map(ReplicaId).zip(contents.iter().map(|byte| DiskRangeDigest([*byte; 32]))).collect();
        Verdict::of(&digests, ReplicaId(1), repair).unwrap()
    }

    /// The replicas that differ, and whether they are overwritten.
    fn verdict(contents: &[u8], repair: ReplicaRepair) -> (Vec<u64>, bool) {
        let Verdict { differing, repairs, .. } = compare(contents, repair);
        (differing.iter().map(|id| id.0).collect(), repairs)
    }

    #[test]
    fn majority_outvotes_the_authority() {
        assert_eq!(verdict(b"xaa", Off), ([1].into(), false));
        assert_eq!(verdict(b"xaa", Majority), ([1].into(), true));
        assert_eq!(verdict(b"aaa", Majority), ([].into(), false));
    }

    #[test]
    fn authority_alone_is_no_majority() {
        for (contents, has_majority) in [(&b"xaa"[..], true), (b"xa", false), (b"xay", false), (b"xaax", false)] {
            assert_eq!(compare(contents, Off).has_majority, has_majority, "{contents:?}");
        }
    }

    #[test]
    fn without_a_majority_only_a_named_source_is_copied() {
        for contents in [&b"xa"[..], b"xay", b"xaax"] {
            assert!(!verdict(contents, Majority).1, "{contents:?}");
        }
        assert_eq!(verdict(b"xa", From(ReplicaId(2))), ([1].into(), true));
        assert_eq!(verdict(b"xay", From(ReplicaId(2))), ([1, 3].into(), true));
        assert!(!verdict(b"xa", From(ReplicaId(3))).1, "the source has sent no digest");
    }

    #[test]
    fn outvoted_source_neither_overwrites_nor_is_overwritten() {
        assert_eq!(verdict(b"aax", From(ReplicaId(3))), ([3].into(), false));
        assert_eq!(verdict(b"aax", From(ReplicaId(2))), ([3].into(), true));
    }
}
