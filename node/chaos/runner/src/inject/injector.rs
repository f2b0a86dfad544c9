//! The fault injector trait, and its implementation for labs.

use std::{fs, io, sync::PoisonError, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_api::{ApiError, ProblemCode};
use pollux_lab::{LabDaemonState, LabError, LabPort, LabStorage};
use pollux_state::chaos::FaultKind;
use pollux_wire::rpc_error_codes::error_chain;

use crate::{
    cluster_status::cli_json::Vm,
    lab::{
        guest_definitions::{GUESTS, node},
        lab_setup::RunningLabTestbed,
        pool_defects::NodePools,
    },
    observe::qemu_processes,
    scenario::{fault::Fault, storage_fault::StorageDefect},
    scoped_threads::parallel_map,
};

/// A fault did not begin, or did not end.
#[derive(Debug, thiserror::Error)]
pub enum FaultInjectionError {
    #[error("{}", error_chain(.0))]
    Lab(#[from] LabError),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Kill(#[from] nix::Error),
    #[error("cannot start the runtime: {0}")]
    Runtime(#[source] io::Error),
    #[error("only a daemon can inject `{0}`")]
    NeedsDaemon(FaultKind),
    #[error("no unaffected node can relay it")]
    NoRelay,
    #[error("it did not start within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("the lab has no shared storage")]
    NoSharedStorage,
    #[error("its daemon is still running")]
    NoEffect,
    #[error("the daemon of {0} did not pause")]
    NotPaused(String),
    #[error("the daemon of {0} is not running")]
    DaemonNotRunning(String),
    #[error("{0:#}")]
    Pools(anyhow::Error),
    #[error("a short loss of carrier counts as a failure: {0}")]
    Overreaction(String),
    #[error("the guests do not shut down: the daemons of {} are about to cut their power", .0.join(", "))]
    GuestsNotOff(Vec<String>),
    #[error("{0} is not running")]
    VmNotRunning(&'static str),
    #[error("{0} has no QEMU there")]
    NoInstance(&'static str),
    #[error("there is no {0}")]
    UnknownNode(String),
    #[error("{node} has no QEMU process for {vm}")]
    NoQemu { node: String, vm: &'static str },
}

/// Injects faults into a cluster.
pub trait ChaosFaultInjector {
    /// Starts a fault. It is in effect when this returns.
    ///
    /// # Errors
    /// It did not take effect.
    fn begin(&self, fault: &Fault) -> Result<(), FaultInjectionError>;

    /// Waits for a fault that takes effect gradually. Its duration counts from then.
    ///
    /// # Errors
    /// The cluster is stuck halfway.
    fn wait_for_full_effect(&self, fault: &Fault) -> Result<(), FaultInjectionError>;

    /// Ends a fault that has begun, unless it has ended by itself.
    ///
    /// # Errors
    /// The victim does not come back, for this reason.
    fn end(&self, fault: &Fault) -> Result<(), FaultInjectionError>;
}

/// Injects faults into a lab from outside.
#[derive(Clone, Copy, Debug)]
pub struct LabInjector<'a> {
    pub testbed: &'a RunningLabTestbed,
    /// Its VMs, as they were right before.
    pub vms: &'a [Vm],
}

impl ChaosFaultInjector for LabInjector<'_> {
    fn begin(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        let lab = &self.testbed.lab;
        match *fault {
            // It returns when the daemon is gone.
            Fault::Kill { node: number, .. } | Fault::Dead { node: number } => Ok(lab.kill(&node(number))?),
            Fault::Rack { nodes, .. } => {
                for killed in parallel_map(nodes.into_iter(), |number| lab.kill(&node(number))) {
                    killed?;
                }
                Ok(())
            }
            Fault::Ups { first, .. } => Ok(self.testbed.begin_shutdown(&node(first))?),
            Fault::Unplug { node: number, port, .. } => Ok(lab.set_plugged(&node(number), port, false).map(drop)?),
            Fault::UplinkBlip { node: number } => {
                Ok(lab.set_plugged(&node(number), LabPort::Uplink, false).map(drop)?)
            }
            Fault::PoolBroken { node: number, defect, .. } => {
                self.pools_of(&node(number))?.inflict(defect).map_err(FaultInjectionError::Pools)
            }
            Fault::Storage { node, defect, .. } => self.set_storage_defect(defect, node, true),
            Fault::PoolLost { node: number } => Ok(self.testbed.disks.wipe(&node(number))?),
            Fault::Pause { node: number, with_guests, .. } => {
                lab.pause(&node(number), with_guests)?;
                // Nothing else would resume a daemon that pauses late.
                self.check_paused(&node(number)).inspect_err(|_| drop(lab.resume(&node(number))))
            }
            Fault::Cut { cable, .. } => Ok(lab.cut(cable).map(drop)?),
            Fault::KillVm { guest, copy } => self.kill_qemu(GUESTS[guest].name, copy),
            // These happen when the fault is ended.
            Fault::Restart { .. } | Fault::Crash { .. } => Ok(()),
            Fault::Internal { kind, .. } => Err(FaultInjectionError::NeedsDaemon(kind)),
        }
    }

    fn wait_for_full_effect(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        let Fault::Ups { .. } = fault else { return Ok(()) };
        let slow = self.testbed.wait_for_shutdown()?;
        if slow.is_empty() { Ok(()) } else { Err(FaultInjectionError::GuestsNotOff(slow)) }
    }

    fn end(&self, fault: &Fault) -> Result<(), FaultInjectionError> {
        let lab = &self.testbed.lab;
        let ended = match *fault {
            Fault::Kill { node: number, .. } => lab.start(&node(number)),
            Fault::Pause { node: number, .. } => lab.resume(&node(number)),
            Fault::Cut { .. } => lab.heal(None).map(drop),
            Fault::Rack { nodes, .. } => nodes.into_iter().try_for_each(|number| lab.launch(&node(number))),
            Fault::Ups { .. } => self.testbed.nodes.hosts().iter().try_for_each(|host| lab.launch(host.name())),
            Fault::Unplug { node: number, port, .. } => lab.set_plugged(&node(number), port, true).map(drop),
            Fault::UplinkBlip { node: number } => {
                lab.set_plugged(&node(number), LabPort::Uplink, true)?;
                return self.check_no_uplink_is_lost();
            }
            Fault::PoolBroken { node: number, defect, .. } => {
                return self.pools_of(&node(number))?.repair(defect).map_err(FaultInjectionError::Pools);
            }
            Fault::Storage { node, defect, .. } => return self.set_storage_defect(defect, node, false),
            Fault::KillVm { .. } | Fault::Internal { .. } | Fault::PoolLost { .. } | Fault::Dead { .. } => Ok(()),
            Fault::Restart { node: number } => lab.restart(&node(number)),
            Fault::Crash { node: number } => {
                lab.crash(&node(number))?;
                lab.start(&node(number))
            }
        };
        match ended {
            // The wait for recovery covers a slow daemon.
            Ok(()) | Err(LabError::Timeout { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl LabInjector<'_> {
    fn set_storage_defect(&self, defect: StorageDefect, number: u8, is_on: bool) -> Result<(), FaultInjectionError> {
        let storage = self.testbed.storage.as_ref().ok_or(FaultInjectionError::NoSharedStorage)?;
        let mut storage = storage.lock().unwrap_or_else(PoisonError::into_inner);
        match (defect, &mut *storage) {
            (StorageDefect::Down, storage) => storage.set_down(is_on)?,
            (StorageDefect::PathCut, storage) if is_on => storage.cut_off(&[&node(number)])?,
            (StorageDefect::PathCut, storage) => storage.cut_off(&[])?,
            (StorageDefect::Impaired, LabStorage::Nfs(nfs)) => nfs.set_hung(is_on),
            (StorageDefect::Impaired, LabStorage::Ceph(ceph)) => {
                let osd = usize::from(number) % ceph.osd_count();
                if is_on { ceph.kill_osd(osd) } else { ceph.start_osd(osd) }?;
            }
        }
        Ok(())
    }

    fn pools_of(&self, name: &str) -> Result<NodePools<'_>, FaultInjectionError> {
        let status = self.testbed.lab.status()?.nodes.into_iter().find(|node| node.name == name);
        let Some(LabDaemonState::Running { pid }) = status.map(|node| node.daemon) else {
            return Err(FaultInjectionError::DaemonNotRunning(name.to_owned()));
        };
        Ok(NodePools { directories: &self.testbed.disks, node: name.to_owned(), daemon: pid })
    }

    /// A lost uplink stays a problem for half a minute, so it cannot be missed.
    fn check_no_uplink_is_lost(&self) -> Result<(), FaultInjectionError> {
        // The wait for recovery reports a cluster that does not answer.
        let Ok(inventory) = self.testbed.nodes.inventory() else { return Ok(()) };
        let mut problems = inventory.clusters.iter().flat_map(|cluster| &cluster.problems);
        match problems.find(|problem| problem.code == ProblemCode::UplinkLost) {
            Some(problem) => Err(FaultInjectionError::Overreaction(problem.what.clone())),
            None => Ok(()),
        }
    }

    fn check_paused(&self, name: &str) -> Result<(), FaultInjectionError> {
        let nodes = self.testbed.lab.status()?.nodes;
        let is_paused = |daemon| matches!(daemon, LabDaemonState::Paused { .. });
        let paused = nodes.iter().any(|node| node.name == name && is_paused(node.daemon));
        if paused { Ok(()) } else { Err(FaultInjectionError::NotPaused(name.to_owned())) }
    }

    /// Kills a VM's primary QEMU, or its standby.
    fn kill_qemu(&self, name: &'static str, copy: bool) -> Result<(), FaultInjectionError> {
        let vm = self.vms.iter().find(|vm| vm.name == name && vm.runtime == "running");
        let vm = vm.ok_or(FaultInjectionError::VmNotRunning(name))?;
        let secondary = vm.secondary.as_ref().map(|secondary| secondary.node.as_str());
        let node = if copy { secondary } else { vm.node.as_deref() };
        let node = node.ok_or(FaultInjectionError::NoInstance(name))?;
        let host = self.testbed.nodes.hosts().iter().find(|host| host.name() == node);
        let host = host.ok_or_else(|| FaultInjectionError::UnknownNode(node.to_owned()))?;

        let wanted = format!("guest={name}");
        let is_target = |process: &i32| {
            let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
            line.split(|byte| *byte == 0).any(|word| word == wanted.as_bytes())
        };
        let found = qemu_processes::qemu_pids(host)?.into_iter().find(is_target);
        let process = found.ok_or_else(|| FaultInjectionError::NoQemu { node: node.to_owned(), vm: name })?;
        Ok(kill(Pid::from_raw(process), Signal::SIGKILL)?)
    }
}
