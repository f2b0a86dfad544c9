//! The QEMU platform: this host's capabilities, kept guests, retained memory and counters.

use std::{
    io,
    path::Path,
    sync::{Arc, Weak},
};

use async_trait::async_trait;
use pollux_api::Blocker;
use pollux_net::FrameCounters;
use pollux_qemu::{
    Accelerator, HostCpuInfo, InstalledUefiFirmware, QemuHardware, QemuSpawnError, available_hardware, kvm_usable,
    qemu_version, tsc, x86_64_level,
};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::{
    id::VmId,
    node::{HostCapabilities, HostTscInfo},
    placement::HostRequirement,
    vm::VmSpec,
};
use pollux_volume::VolumeProvider;
use pollux_wire::rpc_error_codes::error_chain;

use super::{
    QemuGuestLauncher, blocking,
    firmware::FirmwareError,
    kept_across_restart::{GuestsKeptAcrossRestart, KeptGuestSettings},
    rescuer::{RESCUERS_TIMEOUT, RescuerLauncher, collect_crash_report},
    retained_memory::RetainedMemoryStore,
};
use crate::{
    ignore_not_found,
    platform::{DaemonCrashReport, HostHypervisorBackend, KeptGuestStoreConfig},
};

impl QemuGuestLauncher {
    /// The path of the QEMU for guests.
    #[must_use]
    pub fn binary(&self) -> &Path {
        &self.factory.binary
    }

    /// The accelerator for guests here.
    #[must_use]
    pub fn accelerator(&self) -> Accelerator {
        self.factory.accelerator
    }

    /// The build of the UEFI firmware for guests, with Secure Boot or without.
    ///
    /// # Errors
    /// The reason why there is none.
    pub fn uefi(&self, secure_boot: bool) -> Result<&str, &FirmwareError> {
        self.factory.uefi.get(secure_boot).map(InstalledUefiFirmware::build_id)
    }

    /// Guest isolation features that are unavailable, each with a keyword and the reason.
    fn isolation_gaps(&self) -> Vec<(&'static str, String)> {
        let mut gaps = Vec::new();
        if !rustix::process::geteuid().is_root() {
            gaps.push(("users", "VMs run as the daemon's own user; run it as root".to_owned()));
        }
        match &self.factory.cgroups {
            Err(error) => {
                let why = error_chain(error);
                gaps.push(("groups", format!("VMs have no control groups, so what one forks may outlive it: {why}")))
            }
            Ok(groups) => gaps.extend(groups.limits_error().map(|why| ("limits", why.to_string()))),
        }
        gaps
    }

    /// Adds the UEFI firmware and the TPM emulator, as far as they are installed.
    fn add_firmware(&self, mut info: HostCapabilities) -> HostCapabilities {
        match self.uefi(false) {
            Ok(build) => info = info.with_uefi(build),
            Err(why) => tracing::info!(%why, "UEFI boot is unavailable on this node"),
        }
        if let Ok(build) = self.uefi(true) {
            info = info.with_secure_boot(build);
        }
        if super::tpm::swtpm_path().is_ok() {
            info = info.with_tpm();
        }
        info
    }

    /// Adds QEMU's machine type and, under KVM, the host's CPU and its timestamp counter.
    fn add_hardware(mut info: HostCapabilities, hardware: &QemuHardware) -> HostCapabilities {
        if let Some(q35) = &hardware.q35 {
            info = info.with_q35(q35);
        }
        if !kvm_usable() {
            return info;
        }

        if let Some(HostCpuInfo { vendor, model, mitigations, features, guest_models }) = HostCpuInfo::detect(hardware)
        {
            info = info.with_cpu(&vendor, &model, &mitigations).with_cpu_features(&features);
            info = info.with_guest_cpu_models(&guest_models);
        }
        match tsc() {
            Some((khz, scales)) => info.with_tsc(HostTscInfo { khz, scales }),
            None => info,
        }
    }

    /// Tests whether the writes of guests can be tracked: the kernel may not support it, or may not permit it to this
    /// daemon or its QEMU. The error is the reason, with the remedy.
    async fn try_tracking(&self) -> GuestResult<()> {
        pollux_memory::preflight().map_err(ReplicatedGuestError::new)?;
        let factory = &self.factory;
        match factory.spawner.probe_tracking(factory.binary.clone(), factory.users.for_vm(VmId(0))).await {
            Err(QemuSpawnError::Untracked { source, .. }) => Err(ReplicatedGuestError::new(source)),
            Err(error) => Err(ReplicatedGuestError(error_chain(&error))),
            Ok(()) => Ok(()),
        }
    }
}

#[async_trait]
impl HostHypervisorBackend for QemuGuestLauncher {
    /// Values that cannot be determined stay empty, and are logged.
    async fn probe_host(&self, mut info: HostCapabilities) -> HostCapabilities {
        // Kept guests are paused meanwhile, so the probes run together. The first launch would wait for the last one.
        let (version, tracking, hardware, _) = tokio::join!(
            qemu_version(self.binary()),
            self.try_tracking(),
            available_hardware(self.binary(), self.accelerator()),
            self.factory.virtio_options(),
        );

        info.qemu = match version {
            // The whole text: a build that a distribution did not name is identified only by its number.
            Ok(version) => version.to_string(),
            Err(error) => {
                tracing::warn!(%error, "this node cannot run VMs");
                String::new()
            }
        };
        info.accelerator = if kvm_usable() { "kvm".into() } else { "tcg".into() };
        info.dirty_tracking_error = match tracking {
            Ok(()) => String::new(),
            Err(ReplicatedGuestError(why)) => why,
        };
        for (what, why) in self.isolation_gaps() {
            tracing::warn!(what, "{why}");
            info = info.with_missing(what, &why);
        }

        info = info.with_x86_64_level(x86_64_level(self.accelerator()));
        info = self.add_firmware(info);
        let hardware = hardware.unwrap_or_else(|error| {
            tracing::warn!(%error, "new VMs get no optional CPU flags");
            QemuHardware::default()
        });
        Self::add_hardware(info, &hardware)
    }

    async fn blockers(&self, spec: &VmSpec) -> Vec<Blocker> {
        self.find_blockers(spec).await
    }

    async fn unmet_requirements(&self, required: Vec<HostRequirement>) -> Vec<(HostRequirement, Blocker)> {
        let mut unmet = Vec::new();
        for requirement in required {
            let first = self.check_requirement(&requirement).await.into_iter().next();
            unmet.extend(first.map(|blocker| (requirement, blocker)));
        }
        unmet
    }

    fn available_mib(&self) -> Option<u64> {
        crate::vm_admission_check::available_mib(self.reclaimable_mib())
    }

    fn uefi_variables_for_import(&self, secure_boot: bool) -> Option<Vec<u8>> {
        self.factory.uefi.get(secure_boot).ok()?.variables_for_import()
    }

    fn set_volume_provider(&self, disks: Arc<dyn VolumeProvider>) {
        // Set once, when the daemon starts.
        let _ = self.factory.disks.set(disks);
    }

    async fn enable_kept_guests(&self, config: KeptGuestStoreConfig) -> io::Result<Option<DaemonCrashReport>> {
        let KeptGuestStoreConfig { dir, boot_id, wait, resume_generation, volume_generation } = config;
        let Ok(groups) = &self.factory.cgroups else {
            // This incarnation cannot continue with any of them, and must not leave them to a later one: the log might
            // still be at the same generation then.
            return ignore_not_found(std::fs::remove_dir_all(dir)).map(|()| None);
        };

        // A rescuer's working directory is not the daemon's.
        let settings = KeptGuestSettings { dir: std::path::absolute(&dir)?, boot_id, wait };
        let kept = GuestsKeptAcrossRestart::open(settings.clone(), groups.clone())?;
        let adopter = kept.clone();
        let leftovers = groups.clone();
        let adopt = move || {
            // No old QEMU may use a guest's memory from here on (safety rule 37).
            let orphans = leftovers.finish_rescues(RESCUERS_TIMEOUT);
            let machines = collect_crash_report(&dir, &orphans);
            let mut discarded = adopter.adopt_all(resume_generation, volume_generation)?;

            let has_crashed = !machines.is_empty();
            let not_kept = machines.into_iter().filter(|(vm, _)| !adopter.contains(*vm));
            let lost = not_kept.filter_map(|(vm, failure)| Some((vm, failure.or_else(|| discarded.remove(&vm))?)));
            Ok(has_crashed.then(|| DaemonCrashReport { lost: lost.collect() }))
        };
        let crash = blocking(adopt).await.map_err(io::Error::other)?;
        // Set once, when the daemon starts.
        let _ = self.factory.kept_guests.set(kept);
        let _ = self.factory.rescuers.set(RescuerLauncher::new(groups.clone(), settings)?);

        let groups = groups.clone();
        let tasks = self.factory.tasks.clone();
        let retained =
            blocking(move || Ok(RetainedMemoryStore::open(groups, tasks))).await.map_err(io::Error::other)?;
        let _ = self.factory.retained.set(retained);
        Ok(crash)
    }

    fn has_rescuers(&self) -> bool {
        self.factory.cgroups.as_ref().is_ok_and(|groups| groups.has_rescuers())
    }

    fn disable_rescues(&self) {
        for guest in self.factory.roster.live_guests() {
            guest.disable_rescue();
        }
    }

    fn has_retained_memory(&self, vm: VmId) -> bool {
        self.factory.retained.get().is_some_and(|retained| retained.contains(vm))
    }

    fn sweep_retained_memory(&self, wanted: &dyn Fn(VmId) -> bool) {
        if let Some(retained) = self.factory.retained.get() {
            retained.sweep(wanted);
        }
    }

    async fn free_retained_memory(&self) {
        if let Some(retained) = self.factory.retained.get().cloned() {
            // It cannot fail.
            let _ = tokio::task::spawn_blocking(move || retained.clear()).await;
        }
    }

    fn can_keep_guests(&self) -> bool {
        self.factory.kept_guests.get().is_some()
    }

    fn machine_count(&self) -> usize {
        self.factory.roster.live_guests().len()
    }

    async fn frame_counters(&self) -> FrameCounters {
        // The lock keeps NICs from retiring during the sum, so that every frame is counted exactly once.
        let retired = self.factory.roster.retired_counters.lock().await;
        let mut frames = *retired;
        let guests = self.factory.roster.guests.lock().clone();
        for guest in guests.iter().filter_map(Weak::upgrade) {
            frames += guest.nics.counters().await;
        }
        frames
    }

    fn close(&self) {
        if let Ok(groups) = &self.factory.cgroups {
            groups.close();
        }
    }
}
