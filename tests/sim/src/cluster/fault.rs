//! The faults of nodes and links. [`super::faults`] carries them out.

use clap::ValueEnum;
use pollux_raft::LogHarm;
use pollux_state::id::VmId;

use super::troubles::Trouble;

/// The kinds of faults, as they are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum FaultKind {
    /// A daemon's process dies.
    Crash,
    /// The power of its whole host goes.
    PowerLoss,
    /// A daemon ends in order and starts again.
    Restart,
    /// The process of one VM dies.
    KillVm,
    /// Two nodes do not hear each other.
    Cut,
    /// A node does not hear another one, which hears it.
    CutOneWay,
    /// Datagrams between two nodes wait, and arrive all at once.
    Hold,
    /// Datagrams between two or more nodes take long, and overtake each other.
    Crawl,
    /// Datagrams between a node and all others are lost now and then.
    Lose,
    /// A node is cut off from all others.
    Isolate,
    /// A node neither hears nor is heard, and everything arrives at the end.
    Freeze,
    /// The disk of a node's log is full.
    LogFull,
    /// It fails.
    LogError,
    /// It is slow.
    LogSlow,
    /// A node's pool is full, fails or is slow.
    Pool,
    /// A host's wall clock is set.
    Clock,
}

/// A fault with its victims. Nodes are known by their place in the list of hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The daemon dies, and starts again at the end.
    Kill(usize),
    /// The power of the host goes, and comes back at the end.
    PowerLoss(usize),
    /// The same for as long as there are faults, and perhaps for ever.
    Die(usize),
    /// The daemon ends in order and starts again, as for an upgrade.
    Restart(usize),
    /// The machine of a VM dies there, and nothing else. Over at once.
    KillVm(VmId, usize),
    Cut(usize, usize),
    /// The second does not hear the first.
    CutOneWay(usize, usize),
    /// Datagrams wait until the end.
    Hold(usize, usize),
    Crawl(usize, usize),
    /// Cut off from all others that there are when it begins.
    Isolate(usize),
    /// Datagrams between it and all others take long.
    Drag(usize),
    /// A tenth of them is lost.
    Lose(usize),
    /// Neither hears nor is heard, and gets everything at the end.
    Freeze(usize),
    /// The log of a node cannot be written, or only slowly.
    SpoilLog(usize, LogHarm),
    /// The same for its pool.
    SpoilPool(usize, LogHarm),
    /// The wall clock of a host is ahead of the true time, by so many milliseconds more than before.
    Clock(usize, i64),
}

impl Fault {
    /// True if both concern the same daemon, log, pool or link: then they may not overlap.
    pub(super) fn clashes(self, other: Self) -> bool {
        if let (Self::SpoilLog(a, _), Self::SpoilLog(b, _)) | (Self::SpoilPool(a, _), Self::SpoilPool(b, _)) =
            (self, other)
        {
            return a == b;
        }
        if let (Some(a), Some(b)) = (self.ends_daemon(), other.ends_daemon()) {
            return a == b;
        }
        match (self.links(), other.links()) {
            (Some((a, Some(b))), Some((c, Some(d)))) => (a, b) == (c, d) || (a, b) == (d, c),
            (Some((a, None)), Some((b, Some(c)))) | (Some((b, Some(c))), Some((a, None))) => a == b || a == c,
            // Two nodes share a link.
            (Some((_, None)), Some((_, None))) => true,
            (None, _) | (_, None) => false,
        }
    }

    /// The node whose daemon it ends.
    fn ends_daemon(self) -> Option<usize> {
        match self {
            Self::Kill(a) | Self::PowerLoss(a) | Self::Die(a) | Self::Restart(a) => Some(a),
            Self::KillVm(..)
            | Self::Cut(..)
            | Self::CutOneWay(..)
            | Self::Hold(..)
            | Self::Crawl(..)
            | Self::Isolate(_)
            | Self::Drag(_)
            | Self::Lose(_)
            | Self::Freeze(_)
            | Self::SpoilLog(..)
            | Self::SpoilPool(..)
            | Self::Clock(..) => None,
        }
    }

    /// The links that it is done to: between two nodes, or between one and all others.
    fn links(self) -> Option<(usize, Option<usize>)> {
        match self {
            Self::Cut(a, b) | Self::CutOneWay(a, b) | Self::Hold(a, b) | Self::Crawl(a, b) => Some((a, Some(b))),
            Self::Isolate(a) | Self::Drag(a) | Self::Lose(a) | Self::Freeze(a) => Some((a, None)),
            Self::Kill(_)
            | Self::PowerLoss(_)
            | Self::Die(_)
            | Self::Restart(_)
            | Self::KillVm(..)
            | Self::SpoilLog(..)
            | Self::SpoilPool(..)
            | Self::Clock(..) => None,
        }
    }

    pub(super) fn is_crash(self) -> bool {
        matches!(self, Self::Kill(_) | Self::PowerLoss(_) | Self::Die(_))
    }

    /// The nodes that it is done to.
    pub(super) fn victims(self) -> Vec<usize> {
        match self {
            Self::Kill(a) | Self::PowerLoss(a) | Self::Die(a) | Self::Restart(a) | Self::KillVm(_, a) => vec![a],
            Self::Isolate(a) | Self::Drag(a) | Self::Lose(a) | Self::Freeze(a) => vec![a],
            Self::SpoilLog(a, _) | Self::SpoilPool(a, _) | Self::Clock(a, _) => vec![a],
            Self::Cut(a, b) | Self::CutOneWay(a, b) | Self::Hold(a, b) | Self::Crawl(a, b) => vec![a, b],
        }
    }

    /// Its effect, as the rules see it. `leads`: of a node that dies. `None`: nothing that the cluster promises may depend on it.
    pub(super) fn trouble(self, leads: impl FnOnce(usize) -> bool) -> Option<Trouble> {
        Some(match self {
            Self::Kill(node) | Self::PowerLoss(node) | Self::Die(node) => Trouble::Dies { led: leads(node) },
            Self::Restart(_) => Trouble::Restarts,
            Self::KillVm(vm, _) => Trouble::Fails(vm),
            Self::SpoilLog(..) => Trouble::SpoilsLog,
            Self::SpoilPool(..) | Self::Clock(..) => return None,
            Self::Cut(..)
            | Self::CutOneWay(..)
            | Self::Hold(..)
            | Self::Crawl(..)
            | Self::Isolate(_)
            | Self::Drag(_)
            | Self::Lose(_)
            | Self::Freeze(_) => Trouble::IsCutOff,
        })
    }
}
