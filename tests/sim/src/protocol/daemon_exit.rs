//! Daemon exit: a crash, or a graceful shutdown that first reports what only this incarnation knows. Its QEMUs exit
//! with it either way (docs/adr/0004).
//!
//! ```text
//!   requested, takeover in progress? -> keeping (guests are kept) -> leaving (the log decides) -> stranded (the rest are kept) -> gone
//! ```

use pollux_state::id::VmId;
use pollux_vm::{GuestPreservationStatus, VmEvent, VmRoleActivityKind};

use super::{
    ProtocolNegativeControl, Time,
    events::{SimDaemonId, SimDaemonTask},
    kept_guests::KEEP_MS,
    world::{ProtocolSimWorld, SimDaemon, SimVmActor},
};

/// How long an exiting daemon waits for its final reports to commit, and before that for a takeover. Some takeovers
/// take longer.
const SHUTDOWN_MS: Time = 200;

impl ProtocolSimWorld {
    /// The daemon dies, and its QEMUs with it. What it sent before may still arrive, or not.
    pub(super) fn crash(&mut self, node: usize) {
        let Some(daemon) = self.nodes[node].daemon.take() else { return };
        self.resume_host(node);
        let id = self.nodes[node].id;
        self.trace_line(format_args!("{id} loses its daemon (process {})", daemon.serial));
        let process = SimDaemonId { node, serial: daemon.serial };
        let ids: Vec<u64> =
            self.sessions.iter().filter(|(_, session)| session.has(process)).map(|(id, _)| *id).collect();
        for id in ids {
            self.hang_up(id, process);
        }
    }

    /// Requests a shutdown, with a grace period for a takeover in progress. `keeps`: keep the guests for the next
    /// daemon.
    pub(super) fn request_shutdown(&mut self, node: usize, keeps: bool) {
        let takes_over = |actor: &SimVmActor| actor.core.activity() == VmRoleActivityKind::TakingOver;
        match &self.nodes[node].daemon {
            Some(daemon) if daemon.actors.values().any(takes_over) => {
                let process = SimDaemonId { node, serial: daemon.serial };
                self.schedule_task(process, SHUTDOWN_MS, SimDaemonTask::Shutdown { keeps });
            }
            Some(_) | None => self.begin_shutdown(node, keeps),
        }
    }

    pub(super) fn begin_shutdown(&mut self, node: usize, keeps: bool) {
        if keeps { self.keep_guests(node) } else { self.shut_down(node) }
    }

    /// Starts a graceful shutdown.
    pub(super) fn shut_down(&mut self, node: usize) {
        let ready = |daemon: &&mut SimDaemon| daemon.stopped.is_none() && !daemon.leaving && daemon.identity.is_some();
        let Some(daemon) = self.nodes[node].daemon.as_mut().filter(ready) else { return };
        daemon.leaving = true;
        let process = SimDaemonId { node, serial: daemon.serial };
        let vms: Vec<VmId> = daemon.actors.keys().copied().collect();
        self.trace_line(format_args!("process {} is asked to exit", process.serial));
        for vm in vms {
            if self.has_pending_report(process, vm) {
                self.actor(process, vm).into_iter().for_each(|actor| actor.report_pending = true);
                self.notify(process, vm, VmEvent::DaemonExiting);
            }
        }
        self.schedule_task(process, SHUTDOWN_MS, SimDaemonTask::ShutdownTimeout);
    }

    /// The final reports were not committed in time. Guests that a secondary should have taken over are kept too.
    pub(super) fn on_shutdown_timeout(&mut self, process: SimDaemonId) {
        let Some(daemon) = self.daemon(process) else { return };
        if daemon.keeping && !daemon.stranded {
            daemon.stranded = true;
            let vms: Vec<VmId> = daemon.actors.keys().copied().collect();
            for vm in vms {
                if self.has_pending_report(process, vm) {
                    self.notify(process, vm, VmEvent::TakeoverTimedOut);
                }
            }
            return self.schedule_task(process, KEEP_MS, SimDaemonTask::ShutdownTimeout);
        }
        self.crash(process.node);
        self.restart_after_shutdown(process.node);
    }

    /// Immediately drops the VMs with no pending report, and exits the daemon after the last one.
    pub(super) fn advance_shutdowns(&mut self) {
        for process in self.processes() {
            let Some(daemon) = self.daemon(process).filter(|daemon| daemon.leaving && daemon.stopped.is_none()) else {
                continue;
            };
            let vms: Vec<VmId> = daemon.actors.keys().copied().collect();
            for vm in vms {
                if !self.has_pending_report(process, vm) && !self.is_keeping_guest(process, vm) {
                    self.drop_actor(process, vm);
                }
            }
            if self.daemon(process).is_some_and(|daemon| daemon.actors.is_empty()) {
                self.finish_shutdown(process);
            }
        }
    }

    fn has_pending_report(&mut self, process: SimDaemonId, vm: VmId) -> bool {
        let silent = self.settings.control == Some(ProtocolNegativeControl::SilentLeaving);
        !silent && self.actor(process, vm).is_some_and(|actor| actor.core.blocks_exit())
    }

    /// True if a guest that its secondary did not take over in time is being kept for the next daemon.
    fn is_keeping_guest(&mut self, process: SimDaemonId, vm: VmId) -> bool {
        let keeping = self.daemon(process).is_some_and(|daemon| daemon.keeping);
        let leaves = |actor: &mut SimVmActor| {
            actor.report_pending
                && actor.machine.is_some()
                && actor.core.keep_status() == GuestPreservationStatus::InProgress
        };
        keeping && self.actor(process, vm).is_some_and(leaves)
    }

    fn drop_actor(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(daemon) = self.daemon(process) else { return };
        let session = daemon.actors.remove(&vm).and_then(|actor| actor.session);
        daemon.proposals.retain(|_, open| open.about.is_none_or(|(about, _)| about != vm));
        daemon.reads.retain(|read| read.vm != vm);
        if let Some(session) = session {
            self.hang_up(session, process);
        }
    }

    /// All reports are committed.
    fn finish_shutdown(&mut self, process: SimDaemonId) {
        self.outcome.shutdowns += 1;
        let records = self.nodes[process.node].records.values_mut();
        records.filter(|record| record.by == process.serial).for_each(|record| record.clean_exit = true);
        self.crash(process.node);
        self.restart_after_shutdown(process.node);
    }

    /// Usually the host reboots too, for example after a kernel update.
    fn restart_after_shutdown(&mut self, node: usize) {
        if self.rng.chance(600) {
            self.nodes[node].boot += 1;
        }
        self.restart_later(node);
    }

    fn hang_up(&mut self, session: u64, process: SimDaemonId) {
        if self.rng.chance(500) {
            self.sever_later(session, process);
        } else {
            self.sever(session, Some(process));
        }
    }
}
