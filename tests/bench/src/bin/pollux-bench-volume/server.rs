//! The servers that are measured.

use clap::ValueEnum;

use crate::{case::FioCase, place::ReplicaFile};

/// A server, or something that is measured without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BlockServer {
    /// Our server on one bare replica, with the engine that a daemon would choose: no mirror, no log.
    Pollux,
    /// The same, by io_uring.
    PolluxRing,
    /// The same, by threads.
    PolluxThreads,
    /// `qemu-nbd` with its defaults: page cache and a thread pool.
    QemuNbd,
    /// QEMU's, by io_uring.
    QemuNbdIoUring,
    /// nbdkit's file plugin: a pool of threads.
    NbdkitFile,
    /// A volume as a VM has it, with one replica: mirror and activity log.
    Replicas1,
    /// With another replica on another node.
    Replicas2,
    /// With two more on two more nodes.
    Replicas3,
    /// QEMU's own mirror: a storage daemon here, a job that writes to both, `qemu-nbd` on another node over plain TCP.
    QemuMirror,
    /// fio on the file itself, through the page cache.
    RawDisk,
    /// The written data, over one plain TCP connection to another node, each write answered by 16 bytes.
    RawLink,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerKind {
    /// Our server on a bare replica.
    Bare,
    /// A volume with so many replicas.
    Volume(u64),
    Peer,
    QemuMirror,
    RawDisk,
    RawLink,
}

impl BlockServer {
    pub(crate) const DEFAULTS: [Self; 9] = [
        Self::Pollux,
        Self::QemuNbd,
        Self::NbdkitFile,
        Self::Replicas1,
        Self::Replicas2,
        Self::Replicas3,
        Self::QemuMirror,
        Self::RawDisk,
        Self::RawLink,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Pollux => "pollux",
            Self::PolluxRing => "pollux-ring",
            Self::PolluxThreads => "pollux-threads",
            Self::QemuNbd => "qemu-nbd",
            Self::QemuNbdIoUring => "qemu-nbd-io-uring",
            Self::NbdkitFile => "nbdkit-file",
            Self::Replicas1 => "pollux-replicas1",
            Self::Replicas2 => "pollux-replicas2",
            Self::Replicas3 => "pollux-replicas3",
            Self::QemuMirror => "qemu-mirror",
            Self::RawDisk => "raw-disk",
            Self::RawLink => "raw-link",
        }
    }

    pub(crate) fn kind(self) -> ServerKind {
        match self {
            Self::Pollux | Self::PolluxRing | Self::PolluxThreads => ServerKind::Bare,
            Self::QemuNbd | Self::QemuNbdIoUring | Self::NbdkitFile => ServerKind::Peer,
            Self::Replicas1 => ServerKind::Volume(1),
            Self::Replicas2 => ServerKind::Volume(2),
            Self::Replicas3 => ServerKind::Volume(3),
            Self::QemuMirror => ServerKind::QemuMirror,
            Self::RawDisk => ServerKind::RawDisk,
            Self::RawLink => ServerKind::RawLink,
        }
    }

    /// True if it needs more than one node.
    pub(crate) fn is_multi_node(self) -> bool {
        matches!(self.kind(), ServerKind::Volume(2..) | ServerKind::QemuMirror | ServerKind::RawLink)
    }

    /// True if the case is meaningful for it. Reads are always local, so the replica count does not affect them.
    pub(crate) fn applies_to(self, case: FioCase) -> bool {
        match self.kind() {
            ServerKind::Volume(1) | ServerKind::Bare if case.wide => true,
            _ if case.wide => false,
            ServerKind::Bare | ServerKind::Volume(1 | 2) | ServerKind::QemuMirror if case.cold => true,
            _ if case.cold => false,
            ServerKind::Bare | ServerKind::Peer | ServerKind::Volume(1) => true,
            ServerKind::Volume(_) | ServerKind::QemuMirror | ServerKind::RawDisk | ServerKind::RawLink => !case.reads,
        }
    }

    /// The files that it uses, and leaves identical. The first is on the node where the guest would be.
    pub(crate) fn files(self, case: FioCase) -> &'static [ReplicaFile] {
        match self.kind() {
            ServerKind::Bare | ServerKind::Volume(1) if case.wide => &[ReplicaFile::Wide],
            ServerKind::Bare | ServerKind::Peer | ServerKind::RawDisk | ServerKind::Volume(1) => &[ReplicaFile::Single],
            ServerKind::Volume(2) | ServerKind::QemuMirror => &[ReplicaFile::PairLocal, ReplicaFile::PairRemote],
            ServerKind::Volume(_) => &[ReplicaFile::TripleLocal, ReplicaFile::TripleSecond, ReplicaFile::TripleThird],
            ServerKind::RawLink => &[],
        }
    }
}
