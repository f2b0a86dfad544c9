//! Node and link faults. [`super::fault_injector`] injects them.

use std::time::Duration;

use clap::ValueEnum;
use pollux_raft::InjectedRaftLogFault;
use pollux_state::id::VmId;

use super::disruption_history::SimDisruptionKind;

/// Time after which systemd starts the next daemon.
pub(super) const RESTART_DELAY: Duration = Duration::from_millis(250);

/// The kinds of faults, as they are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ClusterSimFaultKind {
    /// A daemon's process dies.
    Crash,
    /// A host loses power.
    PowerLoss,
    /// A daemon restarts gracefully.
    Restart,
    /// The process of one VM dies.
    KillVm,
    /// Two nodes are partitioned.
    Cut,
    /// A link fails in one direction.
    CutOneWay,
    /// Datagrams between two nodes wait, and arrive all at once.
    Hold,
    /// Datagrams between two or more nodes are delayed and reordered.
    Crawl,
    /// Datagrams between a node and all others are lost now and then.
    Lose,
    /// A node is cut off from all others.
    Isolate,
    /// All datagrams to and from a node are held until the fault ends.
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

/// A fault and its targets. Nodes are identified by their index in the host list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SimFault {
    /// The daemon dies with its guests, and starts again at the end.
    Kill(usize),
    /// The same, but its guests are rescued.
    Crash(usize),
    /// The host loses power until the fault ends.
    PowerLoss(usize),
    /// The host loses power for the rest of the safety phase, or permanently.
    Die(usize),
    /// The daemon restarts gracefully, as for an upgrade.
    Restart(usize),
    /// The machine of a VM dies there, and nothing else. Over at once.
    KillVm(VmId, usize),
    Cut(usize, usize),
    /// Datagrams from the first node to the second are lost.
    CutOneWay(usize, usize),
    /// Datagrams wait until the end.
    Hold(usize, usize),
    SlowLink(usize, usize),
    /// Cut off from all others that there are when it begins.
    Isolate(usize),
    /// Datagrams between it and all others take long.
    SlowNode(usize),
    /// A tenth of them is lost.
    PacketLoss(usize),
    /// All its datagrams are held until the fault ends.
    Freeze(usize),
    /// The log of a node cannot be written, or only slowly.
    LogDisk(usize, InjectedRaftLogFault),
    /// The same for its pool.
    PoolDisk(usize, InjectedRaftLogFault),
    /// The wall clock of a host is ahead of the true time, by so many milliseconds more than before.
    Clock(usize, i64),
}

impl SimFault {
    /// True if both concern the same daemon, log, pool or link: then they may not overlap.
    pub(super) fn conflicts_with(self, other: Self) -> bool {
        if let (Self::LogDisk(a, _), Self::LogDisk(b, _)) | (Self::PoolDisk(a, _), Self::PoolDisk(b, _)) = (self, other)
        {
            return a == b;
        }
        if let (Some(a), Some(b)) = (self.stopped_daemon(), other.stopped_daemon()) {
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
    fn stopped_daemon(self) -> Option<usize> {
        if let Self::Kill(a) | Self::Crash(a) | Self::PowerLoss(a) | Self::Die(a) | Self::Restart(a) = self {
            Some(a)
        } else {
            None
        }
    }

    /// The links that it is done to: between two nodes, or between one and all others.
    fn links(self) -> Option<(usize, Option<usize>)> {
        match self {
            Self::Cut(a, b) | Self::CutOneWay(a, b) | Self::Hold(a, b) | Self::SlowLink(a, b) => Some((a, Some(b))),
            Self::Isolate(a) | Self::SlowNode(a) | Self::PacketLoss(a) | Self::Freeze(a) => Some((a, None)),
            Self::Kill(_)
            | Self::Crash(_)
            | Self::PowerLoss(_)
            | Self::Die(_)
            | Self::Restart(_)
            | Self::KillVm(..)
            | Self::LogDisk(..)
            | Self::PoolDisk(..)
            | Self::Clock(..) => None,
        }
    }

    pub(super) fn is_crash(self) -> bool {
        matches!(self, Self::Kill(_) | Self::Crash(_) | Self::PowerLoss(_) | Self::Die(_))
    }

    /// The nodes that it is done to.
    pub(super) fn victims(self) -> Vec<usize> {
        match self {
            Self::Kill(a)
            | Self::Crash(a)
            | Self::PowerLoss(a)
            | Self::Die(a)
            | Self::Restart(a)
            | Self::KillVm(_, a) => vec![a],
            Self::Isolate(a) | Self::SlowNode(a) | Self::PacketLoss(a) | Self::Freeze(a) => vec![a],
            Self::LogDisk(a, _) | Self::PoolDisk(a, _) | Self::Clock(a, _) => vec![a],
            Self::Cut(a, b) | Self::CutOneWay(a, b) | Self::Hold(a, b) | Self::SlowLink(a, b) => vec![a, b],
        }
    }

    /// The fault's effect as the rules see it; `None` if no guarantee may depend on it. `leads` reports whether a dying
    /// node is the leader.
    pub(super) fn disruption(self, leads: impl FnOnce(usize) -> bool) -> Option<SimDisruptionKind> {
        Some(match self {
            Self::Kill(node) | Self::Crash(node) | Self::PowerLoss(node) | Self::Die(node) => {
                SimDisruptionKind::Crash { was_leader: leads(node) }
            }
            Self::Restart(_) => SimDisruptionKind::Restart,
            Self::KillVm(vm, _) => SimDisruptionKind::VmFailure(vm),
            Self::LogDisk(..) => SimDisruptionKind::LogFault,
            Self::PoolDisk(..) | Self::Clock(..) => return None,
            Self::Cut(..)
            | Self::CutOneWay(..)
            | Self::Hold(..)
            | Self::SlowLink(..)
            | Self::Isolate(_)
            | Self::SlowNode(_)
            | Self::PacketLoss(_)
            | Self::Freeze(_) => SimDisruptionKind::Partition,
        })
    }
}
