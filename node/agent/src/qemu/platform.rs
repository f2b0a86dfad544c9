//! QEMU's part in the life of a daemon: what this host's QEMU can do, and what there is of it.

use std::{
    io::{self, ErrorKind},
    path::Path,
    sync::{Arc, PoisonError, Weak},
};

use async_trait::async_trait;
use pollux_api::Obstacle;
use pollux_cgroup::Holder;
use pollux_net::Counters;
use pollux_qemu::{Accelerator, Processor, SpawnError, Uefi, kvm_usable, qemu_version, tsc, x86_64_level};
use pollux_replication::GuestError;
use pollux_state::{
    id::VmId,
    node::{Facts, Tsc},
    vm::VmSpec,
};
use pollux_wire::fault::in_words;

use super::{QemuHost, blocking, firmwares::FirmwareError, kept_guests::KeptGuests, remnants::Remnants};
use crate::{
    host::Disks,
    platform::{LeftGuests, Platform},
};

impl QemuHost {
    /// The path of the QEMU for guests.
    #[must_use]
    pub fn binary(&self) -> &Path {
        &self.maker.binary
    }

    /// The accelerator for guests here.
    #[must_use]
    pub fn accelerator(&self) -> Accelerator {
        self.maker.accelerator
    }

    /// The build of the UEFI firmware for guests, with Secure Boot or without.
    ///
    /// # Errors
    /// The reason why there is none.
    pub fn uefi(&self, secure_boot: bool) -> Result<&str, &FirmwareError> {
        self.maker.uefi.get(secure_boot).map(Uefi::build)
    }

    /// Missing restrictions of guests: a keyword for each, and the reason.
    fn lacks(&self) -> Vec<(&'static str, String)> {
        let mut lacks = Vec::new();
        if !rustix::process::geteuid().is_root() {
            lacks.push(("users", "VMs run as the daemon's own user; run it as root".to_owned()));
        }
        match &self.maker.groups {
            Err(error) => {
                let why = in_words(error);
                lacks.push(("groups", format!("VMs have no control groups, so what one forks may outlive it: {why}")))
            }
            Ok(groups) => lacks.extend(groups.unlimited().map(|why| ("limits", why.to_string()))),
        }
        lacks
    }

    /// Tests whether the writes of guests can be tracked: the kernel may not support it, or may not permit it to this
    /// daemon or its QEMU. The error is the reason, with the remedy.
    async fn try_tracking(&self) -> Result<(), GuestError> {
        pollux_memory::preflight().map_err(|refused| GuestError(refused.to_string()))?;
        let maker = &self.maker;
        match maker.spawner.try_tracking(maker.binary.clone(), maker.users.of(VmId(0))).await {
            Err(SpawnError::Untracked { source, .. }) => Err(GuestError(source.to_string())),
            Err(error) => Err(GuestError(in_words(&error))),
            Ok(()) => Ok(()),
        }
    }
}

#[async_trait]
impl Platform for QemuHost {
    /// Facts that cannot be determined stay empty, with a message in the daemon's log.
    async fn examine(&self, mut facts: Facts) -> Facts {
        facts.qemu = match qemu_version(self.binary()).await {
            // The whole text: a build that a distribution did not name is identified only by its number.
            Ok(version) => version.to_string(),
            Err(error) => {
                tracing::warn!(%error, "this node cannot run VMs");
                String::new()
            }
        };
        facts.accelerator = if kvm_usable() { "kvm".into() } else { "tcg".into() };
        facts.tracking_refused = self.try_tracking().await.err().map(|refused| refused.0).unwrap_or_default();
        for (what, why) in self.lacks() {
            tracing::warn!(what, "{why}");
            facts = facts.with_lack(what, &why);
        }
        facts = facts.with_x86_64_level(x86_64_level(self.accelerator()));
        match self.uefi(false) {
            Ok(build) => facts = facts.with_uefi(build),
            Err(why) => tracing::info!(%why, "VMs cannot boot by UEFI here"),
        }
        if let Ok(build) = self.uefi(true) {
            facts = facts.with_secure_boot(build);
        }
        if super::tpm::program().is_ok() {
            facts = facts.with_tpm();
        }
        if !kvm_usable() {
            return facts;
        }
        if let Some(Processor { vendor, model, guards }) = Processor::of_this_host() {
            facts = facts.with_processor(&vendor, &model, &guards);
        }
        match tsc() {
            Some((khz, scales)) => facts.with_tsc(Tsc { khz, scales }),
            None => facts,
        }
    }

    async fn obstacles(&self, spec: &VmSpec) -> Vec<Obstacle> {
        self.fitness(spec).await
    }

    fn use_disks(&self, disks: Arc<dyn Disks>) {
        // Set once, when the daemon starts.
        let _ = self.maker.disks.set(disks);
    }

    async fn leave_guests_in(&self, place: LeftGuests) -> io::Result<()> {
        let LeftGuests { dir, boot, wait, left_at, written } = place;
        let Ok(groups) = &self.maker.groups else {
            // This incarnation cannot continue with any of them, and must not leave them to a later one: the log might
            // still be at the same generation then.
            return match std::fs::remove_dir_all(dir) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        };
        // The simplest program that keeps a file open.
        let arguments = vec![wait.as_secs_f64().ceil().to_string().into()];
        let holder = Holder { program: "sleep".into(), arguments };
        let kept = KeptGuests::open(dir, boot, groups.clone(), holder)?;
        let looking = kept.clone();
        blocking(move || looking.look(left_at, written)).await.map_err(io::Error::other)?;
        // Set once, when the daemon starts.
        let _ = self.maker.kept_guests.set(kept);
        let (groups, tasks) = (groups.clone(), self.maker.tasks.clone());
        let remnants = blocking(move || Ok(Remnants::open(groups, tasks))).await.map_err(io::Error::other)?;
        let _ = self.maker.remnants.set(remnants);
        Ok(())
    }

    fn has_remnant(&self, vm: VmId) -> bool {
        self.maker.remnants.get().is_some_and(|remnants| remnants.has(vm))
    }

    fn sweep_remnants(&self, wanted: &dyn Fn(VmId) -> bool) {
        self.maker.remnants.get().into_iter().for_each(|remnants| remnants.sweep(wanted));
    }

    async fn end_remnants(&self) {
        if let Some(remnants) = self.maker.remnants.get().cloned() {
            // It cannot fail.
            let _ = tokio::task::spawn_blocking(move || remnants.end()).await;
        }
    }

    fn can_leave_guests(&self) -> bool {
        self.maker.kept_guests.get().is_some()
    }

    fn machines(&self) -> usize {
        self.maker.census.living().len()
    }

    async fn frames(&self) -> Counters {
        let gone = self.maker.census.gone.lock().await;
        let mut frames = *gone;
        let guests = self.maker.census.guests.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for guest in guests.iter().filter_map(Weak::upgrade) {
            frames += guest.cards.counters().await;
        }
        frames
    }

    fn close(&self) {
        if let Ok(groups) = &self.maker.groups {
            groups.close();
        }
    }
}
