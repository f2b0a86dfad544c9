//! The injection of faults: one trait, whoever does them.

use std::{fs, io, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_api::ApiError;
use pollux_lab::{DaemonState, LabError};
use pollux_state::chaos::FaultKind;
use pollux_wire::fault::in_words;

use crate::{
    census,
    fault::Fault,
    guests::{GUESTS, node},
    stage::Stage,
    views::Vm,
};

/// A fault did not begin, or did not end.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum InjectError {
    #[error("{}", in_words(.0))]
    Lab(#[from] LabError),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Kill(#[from] nix::Error),
    #[error("cannot start the runtime: {0}")]
    Runtime(#[source] io::Error),
    #[error("only daemons themselves can do `{0}`")]
    NeedsDaemon(FaultKind),
    #[error("no node is spared that could pass it on")]
    NoRelay,
    #[error("it had not begun after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("its daemon goes on")]
    NoEffect,
    #[error("the daemon of {0} goes on")]
    NotPaused(String),
    #[error("{0} does not run")]
    VmNotRunning(&'static str),
    #[error("{0} has no QEMU there")]
    NoInstance(&'static str),
    #[error("there is no {0}")]
    UnknownNode(String),
    #[error("{node} has no QEMU of {vm}")]
    NoQemu { node: String, vm: &'static str },
}

/// Does faults to a cluster.
pub trait Injector {
    /// Begins a fault. It has taken hold when this returns.
    ///
    /// # Errors
    /// It has not, for this reason.
    fn begin(&self, fault: &Fault) -> Result<(), InjectError>;

    /// Ends a fault that has begun, unless it has ended by itself.
    ///
    /// # Errors
    /// The victim does not come back, for this reason.
    fn end(&self, fault: &Fault) -> Result<(), InjectError>;
}

/// Does them to a lab, from outside.
#[derive(Clone, Copy, Debug)]
pub struct LabInjector<'a> {
    /// The lab.
    pub stage: &'a Stage,
    /// Its VMs, as they were right before.
    pub vms: &'a [Vm],
}

impl Injector for LabInjector<'_> {
    fn begin(&self, fault: &Fault) -> Result<(), InjectError> {
        let lab = &self.stage.lab;
        match *fault {
            // It returns when the daemon is gone.
            Fault::Kill { node: number, .. } => Ok(lab.kill(&node(number))?),
            Fault::Pause { node: number, with_guests, .. } => {
                lab.pause(&node(number), with_guests)?;
                // Nobody would wake one that stands still only later.
                self.stands_still(&node(number)).inspect_err(|_| drop(lab.resume(&node(number))))
            }
            Fault::Cut { cable, .. } => Ok(lab.cut(cable).map(drop)?),
            Fault::KillVm { guest, copy } => self.kill_qemu(GUESTS[guest].name, copy),
            // The next daemon is all of it.
            Fault::Restart { .. } => Ok(()),
            Fault::Itself { kind, .. } => Err(InjectError::NeedsDaemon(kind)),
        }
    }

    fn end(&self, fault: &Fault) -> Result<(), InjectError> {
        let lab = &self.stage.lab;
        let ended = match *fault {
            Fault::Kill { node: number, .. } => lab.start(&node(number)),
            Fault::Pause { node: number, .. } => lab.resume(&node(number)),
            Fault::Cut { .. } => lab.heal(None).map(drop),
            Fault::KillVm { .. } | Fault::Itself { .. } => Ok(()),
            Fault::Restart { node: number } => lab.restart(&node(number)),
        };
        match ended {
            // A daemon that is slow to answer is waited for with all the rest.
            Ok(()) | Err(LabError::Deadline { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl LabInjector<'_> {
    fn stands_still(&self, name: &str) -> Result<(), InjectError> {
        let nodes = self.stage.lab.status()?.nodes;
        let stands = |daemon| matches!(daemon, DaemonState::Paused { .. });
        let is_it = nodes.iter().any(|node| node.name == name && stands(node.daemon));
        if is_it { Ok(()) } else { Err(InjectError::NotPaused(name.to_owned())) }
    }

    /// Kills the QEMU of a VM where it runs, or the one that stands by for it.
    fn kill_qemu(&self, name: &'static str, copy: bool) -> Result<(), InjectError> {
        let vm = self.vms.iter().find(|vm| vm.name == name && vm.runtime == "running");
        let vm = vm.ok_or(InjectError::VmNotRunning(name))?;
        let second = vm.secondary.as_ref().map(|second| second.node.as_str());
        let on = if copy { second } else { vm.node.as_deref() };
        let on = on.ok_or(InjectError::NoInstance(name))?;
        let host = self.stage.nodes.hosts().iter().find(|host| host.name() == on);
        let host = host.ok_or_else(|| InjectError::UnknownNode(on.to_owned()))?;
        let wanted = format!("guest={name}");
        let is_its = |process: &i32| {
            let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
            line.split(|byte| *byte == 0).any(|word| word == wanted.as_bytes())
        };
        let found = census::qemus(host)?.into_iter().find(is_its);
        let process = found.ok_or_else(|| InjectError::NoQemu { node: on.to_owned(), vm: name })?;
        Ok(kill(Pid::from_raw(process), Signal::SIGKILL)?)
    }
}
