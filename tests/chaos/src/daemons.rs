//! Faults by the daemons themselves, as on real hosts. The lab does the rest: it starts a killed daemon again, as systemd would, and does whatever
//! daemons cannot do.

use std::time::{Duration, Instant};

use pollux_api::{
    AbortFaults, AllowFaults, ApiError, ChaosView, FaultKind, FaultWay, FaultyStorage, InjectFault, PermissionView,
};
use pollux_http::client::Client;
use pollux_lab::{Cable, DaemonState, Host};
use pollux_state::chaos::{self, ALLOWED_MS_MAX, FAULTS_MAX};
use tokio::{runtime, time};

use crate::{
    facts::EXTRA,
    fault::Fault,
    guests::{GUESTS, node},
    heard::now_ms,
    injector::{InjectError, Injector, LabInjector},
    views::Vm,
};

/// The one who is responsible, in the log.
pub(crate) const OPERATOR: &str = "pollux chaos run";
/// Validity of a permission beyond the end of a fault, in milliseconds: the fault begins later than it is asked for.
const SPARE_MS: u64 = 60_000;
/// Longest time for a fault to begin. The log waits for the end of the one before, and a leader that breaks has to be replaced.
const BEGUN_MAX: Duration = Duration::from_secs(60);
/// Longest time for a daemon to be gone, or to stand still.
const SEEN_MAX: Duration = Duration::from_secs(10);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Orders faults at a daemon that is spared.
#[derive(Clone, Copy, Debug)]
pub struct DaemonInjector<'a> {
    /// The lab's own means.
    pub lab: LabInjector<'a>,
}

impl Injector for DaemonInjector<'_> {
    fn begin(&self, fault: &Fault) -> Result<(), InjectError> {
        let Some(order) = order(fault, self.lab.vms) else { return self.lab.begin(fault) };
        let given = self.give(fault, &InjectFault { accept: self.names(), ..order });
        given.and_then(|()| self.is_seen(fault)).inspect_err(|_| {
            // The daemon may have died all the same, and nobody else starts it again.
            if matches!(fault, Fault::Kill { .. }) {
                drop(self.lab.end(fault));
            }
        })
    }

    fn end(&self, fault: &Fault) -> Result<(), InjectError> {
        match *fault {
            // These end by themselves, and the next one waits until the log knows of that.
            Fault::Pause { with_guests: false, .. }
            | Fault::Cut { .. }
            | Fault::KillVm { .. }
            | Fault::Itself { .. } => Ok(()),
            Fault::Kill { .. } | Fault::Pause { with_guests: true, .. } | Fault::Restart { .. } => self.lab.end(fault),
        }
    }
}

impl DaemonInjector<'_> {
    /// Words in every problem of the lab. It was well a moment ago, and an operator's work meanwhile is wanted.
    fn names(&self) -> Vec<String> {
        let nodes = self.lab.stage.nodes.hosts().iter().map(|host| host.name().to_owned());
        let guests = self.lab.stage.guests.iter().flat_map(|guest| [guest.name.to_owned(), guest.volume()]);
        nodes.chain(guests).chain([EXTRA.to_owned()]).collect()
    }

    fn give(&self, fault: &Fault, order: &InjectFault) -> Result<(), InjectError> {
        let spared = self.lab.stage.nodes.hosts().iter().find(|host| !fault.touches(host.name()));
        let socket = spared.and_then(Host::socket).ok_or(InjectError::NoRelay)?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(InjectError::Runtime)?;
        let client = Client::new(socket);
        let begun = runtime.block_on(async { time::timeout(BEGUN_MAX, inject(&client, order)).await });
        Ok(begun.map_err(|_| InjectError::Timeout(BEGUN_MAX))??)
    }

    /// Waits until the victim's daemon shows the fault. Of most there is only its word.
    fn is_seen(&self, fault: &Fault) -> Result<(), InjectError> {
        let shows = |daemon: DaemonState| match fault {
            Fault::Kill { .. } => daemon == DaemonState::Stopped,
            Fault::Pause { .. } => matches!(daemon, DaemonState::Paused { .. }),
            Fault::Cut { .. } | Fault::KillVm { .. } | Fault::Restart { .. } | Fault::Itself { .. } => true,
        };
        let asked = Instant::now();
        while asked.elapsed() < SEEN_MAX {
            let nodes = self.lab.stage.lab.status()?.nodes;
            if nodes.iter().filter(|node| fault.touches(&node.name)).all(|node| shows(node.daemon)) {
                return Ok(());
            }
            std::thread::sleep(LOOK_EVERY);
        }
        Err(InjectError::NoEffect)
    }
}

/// The fault as an order for a daemon; `None`: no daemon can do it.
fn order(fault: &Fault, vms: &[Vm]) -> Option<InjectFault> {
    let (victim, kind, other, way) = match *fault {
        Fault::Kill { node, .. } => (node, FaultKind::Kill, None, FaultWay::Both),
        Fault::Pause { node, with_guests: false, .. } => (node, FaultKind::Pause, None, FaultWay::Both),
        Fault::Cut { cable, .. } => match cable {
            Cable::Of(node) => (node, FaultKind::Cut, None, FaultWay::Both),
            Cable::Between(node, other) => (node, FaultKind::Cut, Some(other), FaultWay::Both),
            Cable::Towards { from, to } => (from, FaultKind::Cut, Some(to), FaultWay::Out),
        },
        Fault::Itself { node, kind, .. } => (node, of_api(kind), None, FaultWay::Both),
        Fault::KillVm { guest, copy } => {
            let name = GUESTS[guest].name;
            let second = || vms.iter().find(|vm| vm.name == name)?.secondary.as_ref().map(|second| second.node.clone());
            return Some(InjectFault { node: copy.then(second).flatten(), ..InjectFault::kill_vm(name) });
        }
        Fault::Pause { with_guests: true, .. } | Fault::Restart { .. } => return None,
    };
    let (peers, for_ms) = (other.into_iter().map(node).collect(), u64::try_from(fault.lasts().as_millis()).ok()?);
    let storage = storage(matches!(fault, Fault::Itself { of_log: true, .. }));
    Some(InjectFault { peers, way, storage, restarted_by_caller: true, ..InjectFault::new(node(victim), kind, for_ms) })
}

/// The victim of a fault of disks.
pub(crate) const fn storage(of_log: bool) -> FaultyStorage {
    if of_log { FaultyStorage::Log } else { FaultyStorage::Pools }
}

/// A kind of fault as the API has it.
#[must_use]
pub const fn of_api(kind: chaos::FaultKind) -> FaultKind {
    match kind {
        chaos::FaultKind::Kill => FaultKind::Kill,
        chaos::FaultKind::KillVm => FaultKind::KillVm,
        chaos::FaultKind::Pause => FaultKind::Pause,
        chaos::FaultKind::Restart => FaultKind::Restart,
        chaos::FaultKind::Cut => FaultKind::Cut,
        chaos::FaultKind::Slow => FaultKind::Slow,
        chaos::FaultKind::Lose => FaultKind::Lose,
        chaos::FaultKind::Full => FaultKind::Full,
        chaos::FaultKind::IoError => FaultKind::IoError,
        chaos::FaultKind::IoSlow => FaultKind::IoSlow,
        chaos::FaultKind::Clock => FaultKind::Clock,
        chaos::FaultKind::Reset => FaultKind::Reset,
    }
}

/// Orders a fault, once the one before is over for the log and there is a permission.
async fn inject(client: &Client, order: &InjectFault) -> Result<(), ApiError> {
    let permission = loop {
        let ChaosView { permission, fault } = client.chaos().await?;
        if fault.is_none() {
            break permission;
        }
        time::sleep(LOOK_EVERY).await;
    };
    let until = now_ms().saturating_add(order.for_ms).saturating_add(SPARE_MS);
    let covers = |it: &PermissionView| it.left > 0 && it.until > until;
    if !permission.as_ref().is_some_and(covers) {
        let operator = OPERATOR.to_owned();
        if permission.is_some() {
            client.abort_faults(&AbortFaults { operator: operator.clone() }).await?;
        }
        let (for_s, at_most) = (ALLOWED_MS_MAX / 1_000, FAULTS_MAX);
        client.allow_faults(&AllowFaults { for_s, operator, at_most, ..AllowFaults::default() }).await?;
    }
    client.inject_fault(order).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::well;

    const AWAY: Duration = Duration::from_secs(4);

    #[test]
    fn a_cable_is_cut_at_one_of_its_ends() {
        let cut =
            |cable| order(&Fault::Cut { cable, away: AWAY }, &[]).map(|it| (it.node, it.peers, it.way, it.for_ms));
        assert_eq!(cut(Cable::Of(2)), Some((Some(node(2)), vec![], FaultWay::Both, 4_000)));
        assert_eq!(cut(Cable::Between(1, 3)), Some((Some(node(1)), vec![node(3)], FaultWay::Both, 4_000)));
        assert_eq!(cut(Cable::Towards { from: 3, to: 1 }), Some((Some(node(3)), vec![node(1)], FaultWay::Out, 4_000)));
    }

    #[test]
    fn a_vm_is_killed_where_it_is_or_where_its_copy_is() {
        let killed = |copy| order(&Fault::KillVm { guest: 0, copy }, &well().vms).map(|it| (it.node, it.vm));
        assert_eq!(killed(false), Some((None, Some("c-lockstep".into()))));
        assert_eq!(killed(true), Some((Some(node(2)), Some("c-lockstep".into()))));
    }

    #[test]
    fn the_lab_does_what_no_daemon_can() {
        let pause = |with_guests| Fault::Pause { node: 1, with_guests, away: AWAY };
        assert!(order(&pause(false), &[]).is_some_and(|it| it.fault == FaultKind::Pause));
        assert!(order(&Fault::Kill { node: 1, away: AWAY }, &[]).is_some_and(|it| it.restarted_by_caller));
        for fault in [pause(true), Fault::Restart { node: 1 }] {
            assert_eq!(order(&fault, &[]), None, "{fault:?}");
        }
    }
}
