//! The part of the replicated state that concerns one VM's core.

use pollux_state::{
    ClusterState,
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    level::{IN_VAIN_SINCE, LEASES_IN_MOVES_SINCE, LEASES_SINCE},
    operation::{MoveWishes, OperationKind},
    vm::{Desired, Pair, Phase, Protection, Successor, Taken, Vm},
};

/// The newest known state of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The position in the log.
    pub index: u64,
    /// The VM; `None`: never heard of, or deleted.
    pub vm: Option<Seen>,
}

/// The parts of a VM's record that decide what its nodes do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seen {
    /// The fencing number.
    pub generation: Generation,
    /// The phase of the VM.
    pub phase: Phase,
    /// The state that the user wants.
    pub desired: Desired,
    /// The node on which it is to be started.
    pub home: NodeId,
    /// Start it again after its daemon has ended.
    pub autostart: bool,
    /// Number of consecutive failed starts.
    pub failed_starts: u32,
    /// True if its volumes are made. Before that the log refuses to start it.
    pub ready: bool,
    /// True if the move in progress is to be cancelled.
    pub cancel: bool,
    /// The user's settings for the move in progress.
    pub wishes: Option<MoveWishes>,
    /// The failure that the user wants it to survive.
    pub protection: Protection,
    /// Its lockstep pair.
    pub pair: Option<Pair>,
    /// The node that is to take a place in that pair, or has taken the owner's and not said yet that the guest runs.
    pub successor: Option<Successor>,
    /// The pair whose secondary has to go.
    pub unwanted_pair: Option<OpId>,
    /// True if it is about to move, once its pair has ended.
    pub departs: bool,
    /// True if all nodes understand leases.
    pub leases: bool,
    /// True if its owner can say so while the VM moves away, too.
    pub leases_in_moves: bool,
    /// True if the log has recorded that its owner keeps to a lease.
    pub leased: bool,
    /// True if it is to start, and VMs of higher priority on the same node have yet to.
    pub gives_way: bool,
    /// The takeover that is not over yet: its previous owner keeps its copy.
    pub taken: Option<Taken>,
    /// True if the secondary may end a pair that protects, because it has lost its copy.
    pub may_resign: bool,
    /// The newest incarnation of the daemon of its owner's node.
    pub owners_daemon: Option<Incarnation>,
}

impl View {
    /// Nothing known.
    pub const NOTHING: Self = Self { index: 0, vm: None };

    /// The view of `vm` in `state`, applied up to `index`.
    #[must_use]
    pub fn of(state: &ClusterState, index: u64, vm: VmId) -> Self {
        let seen = state.vms.get(&vm).map(|vm| {
            let operation = vm.shown_phase().moving().and_then(|(op, _, _)| state.operations.get(&op));
            let wishes = operation.and_then(|operation| match &operation.kind {
                OperationKind::Migrate { wishes, .. } => Some(*wishes),
                OperationKind::MoveVolume { .. } | OperationKind::Drain { .. } => None,
            });
            Seen {
                generation: vm.generation,
                phase: vm.phase.clone(),
                desired: vm.wanted(),
                home: vm.home,
                autostart: vm.comes_back(),
                failed_starts: vm.failed_starts,
                ready: vm.spec.disks.iter().all(|disk| state.why_not_ready(disk.volume).is_none()),
                cancel: operation.is_some_and(|operation| operation.cancel),
                wishes,
                protection: vm.protection,
                pair: vm.pair.clone(),
                successor: vm.successor,
                unwanted_pair: state.unwanted_pair(vm),
                departs: vm.pair.is_some() && state.departs(vm.id),
                leases: state.level >= LEASES_SINCE,
                leases_in_moves: state.level >= LEASES_IN_MOVES_SINCE,
                leased: vm.leased,
                gives_way: gives_way(state, vm),
                taken: vm.taken,
                may_resign: state.level >= IN_VAIN_SINCE,
                owners_daemon: vm.phase.owner().and_then(|it| state.nodes.get(&it.node)).map(|node| node.incarnation),
            }
        });
        Self { index, vm: seen }
    }
}

/// True if `vm` is to start, and VMs of higher priority on the same node have yet to. Those that wait for something else
/// do not count: volumes, a pause after a failed start, a secondary or the target of a move.
fn gives_way(state: &ClusterState, vm: &Vm) -> bool {
    let nobody_runs = |vm: &Vm| match vm.phase {
        Phase::Stopped { .. } => true,
        // Its guest died with an earlier incarnation.
        Phase::Running { owner } => !state.lives(owner) && vm.pair.is_none() && vm.comes_back(),
        Phase::Moving { .. } | Phase::Arriving { .. } => false,
    };
    let starts = |vm: &Vm| vm.wanted() == Desired::Running && nobody_runs(vm);
    let ready = |vm: &Vm| vm.spec.disks.iter().all(|disk| state.why_not_ready(disk.volume).is_none());
    let comes_first = |other: &Vm| {
        other.spec.priority < vm.spec.priority && other.home == vm.home && other.failed_starts == 0 && starts(other)
    };
    starts(vm) && state.vms.values().any(|other| comes_first(other) && ready(other))
}

impl Seen {
    /// True if its owner may run it only while it has a lease from the leader.
    #[must_use]
    pub fn needs_lease(&self) -> bool {
        let heir = self.pair.as_ref().is_some_and(|pair| pair.protects);
        // An answer may be ahead of the rest of the view: the owner's recorded commitment counts.
        self.leases && (self.protection != Protection::None || self.leased) && !heir
    }

    /// True if its owner has to tell the log that it keeps to a lease, and can. After a takeover that also says that the
    /// guest runs.
    #[must_use]
    pub fn lacks_lease(&self) -> bool {
        let can_tell = match self.phase {
            Phase::Running { .. } => true,
            Phase::Moving { .. } => self.leases_in_moves,
            Phase::Stopped { .. } | Phase::Arriving { .. } => false,
        };
        can_tell && ((self.needs_lease() && !self.leased) || self.taken.is_some())
    }

    /// The generation at which a guest counts as left, if an incarnation of the daemon of `node` left it there at
    /// `left`. `None`: nobody may continue with it.
    ///
    /// The next incarnation may have won the right to continue, and ended before it did: the remaining state is removed
    /// before any guest of the VM runs there. So the incarnation after that may continue in its place, and counts the
    /// guest as left by that one: a third would not know of it any more.
    #[must_use]
    pub fn left_at(&self, left: Generation, node: NodeId) -> Option<Generation> {
        let (Phase::Running { owner } | Phase::Moving { from: owner, .. }) = &self.phase else { return None };
        if owner.node != node {
            // Its secondary may have let it run, and write: it still counts as left before the takeover.
            return (self.taken_from(node).is_some() && self.follows(left)).then_some(left);
        }
        (self.generation == left || self.follows(left)).then_some(self.generation)
    }

    /// True if nobody can have let the guest run between the generation `left` and the current one.
    pub(crate) fn follows(&self, left: Generation) -> bool {
        // The takeover had a generation of its own, and so has whoever goes on after it.
        let returned = self.taken.is_some_and(|taken| taken.in_vain && self.taken_from(taken.from.node).is_none());
        self.generation == left.next() || (returned && self.generation == left.next().next())
    }

    /// The takeover by which the VM left `node`, as long as the copy there may be needed.
    #[must_use]
    pub fn taken_from(&self, node: NodeId) -> Option<Taken> {
        let elsewhere = self.phase.owner().is_some_and(|owner| owner.node != node);
        self.taken.filter(|taken| elsewhere && taken.from.node == node)
    }

    /// True if `who` may let the VM act, according to this view.
    #[must_use]
    pub fn owned_by(&self, who: Owner) -> bool {
        self.phase.owner() == Some(who)
    }

    /// The successor that has yet to take its place.
    #[must_use]
    pub fn waiting_successor(&self) -> Option<Successor> {
        self.successor.filter(|successor| !self.owned_by(successor.to))
    }

    /// The move by which `who` has become the owner as a successor, until it has said that the guest runs.
    #[must_use]
    pub fn succeeded_by(&self, who: Owner) -> Option<OpId> {
        self.successor.filter(|successor| successor.to == who && self.owned_by(who)).map(|successor| successor.op)
    }

    /// The pair whose secondary may take over.
    #[must_use]
    pub fn protecting(&self) -> Option<&Pair> {
        self.pair.as_ref().filter(|pair| pair.protects)
    }

    /// True if `op` makes a copy of the VM: an undecided move, a pair, or a succession.
    #[must_use]
    pub fn copied_by(&self, op: OpId) -> bool {
        let moving = matches!(&self.phase, Phase::Moving { op: current, .. } if *current == op);
        let succeeds = self.waiting_successor().is_some_and(|successor| successor.op == op);
        moving || succeeds || self.pair.as_ref().is_some_and(|pair| pair.op == op)
    }
}
