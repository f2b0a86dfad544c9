//! Monitors VMs on one or more addresses each, and knows the outage that stops a run.

use std::{io, time::Instant};

use pollux_state::whole_ms;

use super::post_fault_observations::OngoingOutage;
use crate::{
    judge::record::{ObservedOutage, OutageLimits, WatchedVmRecord},
    observe::reachability_prober::GuestReachabilityProber,
    scenario::scenario_file::{ScenarioFile, ScenarioWatchedVm},
};

/// An outage of this multiple of a VM's limit stops the run.
const STOP_FACTOR: u64 = 3;

/// The monitor of all watched VMs.
#[derive(Debug)]
pub(super) struct ChaosVmOutageMonitor {
    prober: GuestReachabilityProber,
    watches: Vec<ScenarioWatchedVm>,
    vms: Vec<WatchedVmRecord>,
    limits: OutageLimits,
}

impl ChaosVmOutageMonitor {
    /// Starts probing their addresses and the reference. `started` is the start of the run.
    ///
    /// # Errors
    /// The prober cannot be started.
    pub(super) fn start(file: &ScenarioFile, vms: Vec<WatchedVmRecord>, started: Instant) -> io::Result<Self> {
        let file = file.with_canaries_watched();
        // The reference is the last of the addresses, after those of the watches.
        let reference = if file.reference.is_some() { Some(file.watches.len()) } else { None };
        let prober = GuestReachabilityProber::start(file.addresses(), reference, started)?;
        Ok(Self { prober, vms, limits: file.within, watches: file.watches })
    }

    /// Discards the outages that have ended.
    pub(super) fn clear_finished(&self) {
        self.prober.with_tracker(|outages, _| outages.clear_finished());
    }

    /// The ongoing outage of each VM. An operator command may reboot one, which takes longer.
    pub(super) fn ongoing_outages(&self, operator_active: bool) -> Vec<OngoingOutage<'_>> {
        self.prober.with_tracker(|outages, now_ms| {
            let ongoing = self.watches.iter().enumerate().map(|(number, watch)| {
                let stop_ms = self.stop_ms(watch, operator_active);
                OngoingOutage { vm: &watch.vm, ms: outages.outage_ms(number, now_ms), stop_ms }
            });
            ongoing.collect()
        })
    }

    /// The worst outage of a VM, relative to this limit.
    pub(super) fn worst_outage(&self, vm: &str, limit_ms: Option<u64>) -> ObservedOutage {
        let watches = self.watches.iter().enumerate().filter(|(_, watch)| watch.vm == vm);
        let outages: Vec<ObservedOutage> = self.prober.with_tracker(|outages, now_ms| {
            watches.map(|(number, _)| outages.worst(number, limit_ms, now_ms)).collect()
        });
        outages.into_iter().max_by_key(|outage| outage.ms - outage.blind_ms).unwrap_or_default()
    }

    fn stop_ms(&self, watch: &ScenarioWatchedVm, operator_active: bool) -> u64 {
        if let Some(stop) = watch.stop {
            return whole_ms(stop);
        }
        let protection = self.vms.iter().find(|vm| vm.name == watch.vm).map(|vm| vm.protection);
        // An unprotected VM has no limit, so its outage never stops the run.
        let Some(limit_ms) = protection.and_then(|protection| self.limits.outage_ms(protection)) else {
            return u64::MAX;
        };
        let reboot_ms = if operator_active { self.limits.restart_ms } else { 0 };
        limit_ms.max(reboot_ms).saturating_mul(STOP_FACTOR)
    }
}
