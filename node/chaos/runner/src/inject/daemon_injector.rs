//! Fault injection by the daemons themselves, as on real hosts. The lab restarts a killed daemon, as systemd would, and
//! injects the faults that daemons cannot.

use std::time::{Duration, Instant};

use pollux_api::{
    AbortChaosRequest, AllowFaults, ApiError, ChaosPermissionView, ChaosView, FaultKind, FaultWay, InjectFault,
    StorageFaultTarget,
};
use pollux_http::client::ApiClient;
use pollux_lab::{LabDaemonState, LabLinkSelector, LabNamespaceHost};
use pollux_state::chaos::{self, ALLOWED_MS_MAX, FAULTS_MAX};
use tokio::{runtime, time};

use crate::{
    cluster_status::{cli_json::Vm, inventory::EXTRA_VOLUME},
    inject::injector::{ChaosFaultInjector, FaultInjectionError, LabInjector},
    lab::guest_definitions::{GUESTS, node},
    observe::fdb_monitor::now_ms,
    scenario::fault::Fault,
};

/// The operator name recorded in the log.
pub(crate) const OPERATOR: &str = "pollux chaos run";
/// Validity of a permission beyond the end of a fault, in milliseconds: the fault begins later than it is asked for.
const PERMISSION_MARGIN_MS: u64 = 60_000;
/// Timeout for a fault to start. The previous one must end in the log first, and a failed leader must be replaced.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a daemon to exit or pause.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Requests faults through an unaffected daemon.
#[derive(Clone, Copy, Debug)]
pub struct FaultInjectionApiClient<'a> {
    /// The fallback injector.
    pub lab: LabInjector<'a>,
}

impl ChaosFaultInjector for FaultInjectionApiClient<'_> {
    fn begin(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        let Some(request) = to_request(fault, self.lab.vms) else { return self.lab.begin(fault) };
        let request = InjectFault { accept: self.accepted_names(), ..request };
        let begun = self.send(fault, &request).and_then(|()| self.wait_for_effect(fault));
        // The daemon may have died all the same, and nobody else starts it again.
        if begun.is_err() && matches!(fault, Fault::Kill { .. }) {
            drop(self.lab.end(fault));
        }
        begun
    }

    fn wait_for_full_effect(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        self.lab.wait_for_full_effect(fault)
    }

    fn end(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        match *fault {
            // These end by themselves, and the next one waits until the log knows of that.
            Fault::Pause { with_guests: false, .. }
            | Fault::Cut { .. }
            | Fault::KillVm { .. }
            | Fault::Internal { .. } => Ok(()),
            Fault::Kill { .. }
            | Fault::Pause { with_guests: true, .. }
            | Fault::Restart { .. }
            | Fault::Crash { .. }
            | Fault::Unplug { .. }
            | Fault::UplinkBlip { .. }
            | Fault::PoolBroken { .. }
            | Fault::Storage { .. }
            | Fault::PoolLost { .. }
            | Fault::Rack { .. }
            | Fault::Ups { .. }
            | Fault::Dead { .. } => self.lab.end(fault),
        }
    }
}

impl FaultInjectionApiClient<'_> {
    /// Names that match every problem in the lab. It was just healthy, and concurrent operator jobs are intended.
    fn accepted_names(&self) -> Vec<String> {
        let nodes = self.lab.testbed.nodes.hosts().iter().map(|host| host.name().to_owned());
        let guests = self.lab.testbed.guests.iter().flat_map(|guest| [guest.name.to_owned(), guest.volume()]);
        nodes.chain(guests).chain([EXTRA_VOLUME.to_owned()]).collect()
    }

    fn send(&self, fault: &Fault, request: &InjectFault) -> Result<(), FaultInjectionError> {
        let spared = self.lab.testbed.nodes.hosts().iter().find(|host| !fault.touches(host.name()));
        let socket = spared.and_then(LabNamespaceHost::socket).ok_or(FaultInjectionError::NoRelay)?;
        let runtime =
            runtime::Builder::new_current_thread().enable_all().build().map_err(FaultInjectionError::Runtime)?;
        let client = ApiClient::new(socket);
        let begun = runtime.block_on(async { time::timeout(START_TIMEOUT, inject(&client, request)).await });
        Ok(begun.map_err(|_| FaultInjectionError::Timeout(START_TIMEOUT))??)
    }

    /// Waits until the target daemon shows the fault. Most kinds cannot be verified from outside.
    fn wait_for_effect(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        let shows = |daemon: LabDaemonState| match fault {
            Fault::Kill { .. } => daemon == LabDaemonState::Stopped,
            Fault::Pause { .. } => matches!(daemon, LabDaemonState::Paused { .. }),
            Fault::Cut { .. }
            | Fault::KillVm { .. }
            | Fault::Internal { .. }
            | Fault::Restart { .. }
            | Fault::Crash { .. }
            | Fault::Unplug { .. }
            | Fault::UplinkBlip { .. }
            | Fault::PoolBroken { .. }
            | Fault::Storage { .. }
            | Fault::PoolLost { .. }
            | Fault::Rack { .. }
            | Fault::Ups { .. }
            | Fault::Dead { .. } => true,
        };
        let started = Instant::now();
        while started.elapsed() < EFFECT_TIMEOUT {
            let nodes = self.lab.testbed.lab.status()?.nodes;
            if nodes.iter().filter(|node| fault.touches(&node.name)).all(|node| shows(node.daemon)) {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(FaultInjectionError::NoEffect)
    }
}

/// The API request for a fault, or `None` if a daemon cannot inject it.
fn to_request(fault: &Fault, vms: &[Vm]) -> Option<InjectFault> {
    let (victim, kind, other, way) = match *fault {
        Fault::Kill { node, .. } => (node, FaultKind::Kill, None, FaultWay::Both),
        Fault::Pause { node, with_guests: false, .. } => (node, FaultKind::Pause, None, FaultWay::Both),
        Fault::Cut { cable, .. } => match cable {
            LabLinkSelector::All(node) => (node, FaultKind::Cut, None, FaultWay::Both),
            LabLinkSelector::Between(node, other) => (node, FaultKind::Cut, Some(other), FaultWay::Both),
            LabLinkSelector::OneWay { from, to } => (from, FaultKind::Cut, Some(to), FaultWay::Out),
        },
        Fault::Internal { node, kind, .. } => (node, to_api_kind(kind), None, FaultWay::Both),
        Fault::KillVm { guest, copy } => {
            let name = GUESTS[guest].name;
            let node = if copy { secondary_node(vms, name) } else { None };
            return Some(InjectFault { node, ..InjectFault::kill_vm(name) });
        }
        Fault::Pause { with_guests: true, .. }
        | Fault::Restart { .. }
        | Fault::Crash { .. }
        | Fault::Unplug { .. }
        | Fault::UplinkBlip { .. }
        | Fault::PoolBroken { .. }
        | Fault::Storage { .. }
        | Fault::PoolLost { .. }
        | Fault::Rack { .. }
        | Fault::Ups { .. }
        | Fault::Dead { .. } => return None,
    };
    let peers = other.into_iter().map(node).collect();
    let for_ms = u64::try_from(fault.duration().as_millis()).ok()?;
    let storage = storage(matches!(fault, Fault::Internal { of_log: true, .. }));
    Some(InjectFault { peers, way, storage, restarted_by_caller: true, ..InjectFault::new(node(victim), kind, for_ms) })
}

fn secondary_node(vms: &[Vm], name: &str) -> Option<String> {
    let vm = vms.iter().find(|vm| vm.name == name)?;
    vm.secondary.as_ref().map(|secondary| secondary.node.clone())
}

/// The target of a storage fault.
pub(crate) const fn storage(of_log: bool) -> StorageFaultTarget {
    if of_log { StorageFaultTarget::Log } else { StorageFaultTarget::Pools }
}

/// Converts a fault kind to the API type.
#[must_use]
pub const fn to_api_kind(kind: chaos::FaultKind) -> FaultKind {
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
        chaos::FaultKind::Crash => FaultKind::Crash,
    }
}

/// Requests a fault once the previous one has ended in the log and a permission exists.
async fn inject(client: &ApiClient, request: &InjectFault) -> Result<(), ApiError> {
    let permission = loop {
        let ChaosView { permission, fault } = client.chaos().await?;
        if fault.is_none() {
            break permission;
        }
        time::sleep(POLL_INTERVAL).await;
    };
    let until = now_ms().saturating_add(request.for_ms).saturating_add(PERMISSION_MARGIN_MS);
    // A node that replaces a dead one is not in an earlier permission.
    let covers = |permission: &ChaosPermissionView| {
        permission.left > 0
            && permission.until > until
            && request.node.iter().all(|node| permission.nodes.contains(node))
    };
    if !permission.as_ref().is_some_and(covers) {
        let operator = OPERATOR.to_owned();
        if permission.is_some() {
            client.abort_faults(&AbortChaosRequest { operator: operator.clone() }).await?;
        }
        let allow =
            AllowFaults { for_s: ALLOWED_MS_MAX / 1_000, operator, at_most: FAULTS_MAX, ..AllowFaults::default() };
        client.allow_faults(&allow).await?;
    }
    client.inject_fault(request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::healthy_cluster;

    const DURATION: Duration = Duration::from_secs(4);

    #[test]
    fn link_is_cut_at_one_end() {
        let cut = |cable| {
            to_request(&Fault::Cut { cable, duration: DURATION }, &[])
                .map(|request| (request.node, request.peers, request.way, request.for_ms))
        };
        assert_eq!(cut(LabLinkSelector::All(2)), Some((Some(node(2)), vec![], FaultWay::Both, 4_000)));
        assert_eq!(cut(LabLinkSelector::Between(1, 3)), Some((Some(node(1)), vec![node(3)], FaultWay::Both, 4_000)));
        let one_way = LabLinkSelector::OneWay { from: 3, to: 1 };
        assert_eq!(cut(one_way), Some((Some(node(3)), vec![node(1)], FaultWay::Out, 4_000)));
    }

    #[test]
    fn kill_vm_targets_primary_or_secondary() {
        let killed = |copy| {
            to_request(&Fault::KillVm { guest: 0, copy }, &healthy_cluster().vms)
                .map(|request| (request.node, request.vm))
        };
        assert_eq!(killed(false), Some((None, Some("c-lockstep".into()))));
        assert_eq!(killed(true), Some((Some(node(2)), Some("c-lockstep".into()))));
    }

    #[test]
    fn unsupported_faults_fall_back_to_lab() {
        let pause = |with_guests| Fault::Pause { node: 1, with_guests, duration: DURATION };
        assert!(to_request(&pause(false), &[]).is_some_and(|request| request.fault == FaultKind::Pause));
        assert!(
            to_request(&Fault::Kill { node: 1, duration: DURATION }, &[])
                .is_some_and(|request| request.restarted_by_caller)
        );
        for fault in [pause(true), Fault::Restart { node: 1 }] {
            assert_eq!(to_request(&fault, &[]), None, "{fault:?}");
        }
    }
}
