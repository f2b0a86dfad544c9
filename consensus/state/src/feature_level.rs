//! The level of the cluster: the kinds of entries and messages that all of its nodes understand.
//!
//! Hosts are upgraded one after the other, so nodes of two successive releases form one cluster. With each incarnation
//! a daemon reports the highest level that it understands
//! ([`HostCapabilities::level`](crate::node::HostCapabilities::level)). The cluster's level is the lowest of those, and
//! rises with the entry after which all nodes understand more. It never falls: a daemon that is too old for it is
//! refused when it starts. New features wait for their level; until they are used they have their default, which older
//! versions skip ([`pollux_wire::cbor_record`]).
//!
//! To make a change that needs a level: raise [`LEVEL`], and name the new command in [`Command::level`]. Check
//! [`ClusterState::level`] before sending a new message between daemons.

use alloc::{format, string::String};

use crate::{
    AccessCommand, ApplySafetyChecks, BackupCommand, ChaosCommand, ClusterState, Command, ImageCommand, NotifyCommand,
    RecycleBinCommand, Refusal, VolumeCommand,
    apply::{EventSubject, LogEntryApplier},
    chaos::FaultKind,
    id::{Incarnation, NodeId},
    limits::{CPU_MAX_LEGACY, CPU_MAX_LEVEL_6, SECTOR_BYTES, VOLUME_BLOCK_BYTES},
    node::DrainSpec,
    notifications::NotifyTarget,
    vm::{DiskRole, Nic, VmSpec, VmSpecChange},
    volume::VolumeHoldPurpose,
};

/// The highest level that this build understands. 0 stands for all versions from before there were levels.
pub const LEVEL: u32 = 9;
/// The level from which owners honour leases.
pub const LEASES_SINCE: u32 = 3;
/// The level from which an owner can commit to a lease during a migration.
pub const MIGRATION_LEASES_SINCE: u32 = 5;
/// The level from which a daemon can be asked whether its bridges would carry a guest's frames out of the host.
pub const UPLINK_CHECK_SINCE: u32 = 4;
/// The level from which a join token names the node by whose clock it expires.
pub const TOKEN_CLOCKS_SINCE: u32 = 4;

/// The level from which a volume may grow while its VM runs.
pub const ONLINE_GROW_SINCE: u32 = 4;
/// The level from which there are snapshots.
pub const SNAPSHOTS_SINCE: u32 = 4;
/// The level from which disks and NICs can be hotplugged.
pub const HOTPLUG_SINCE: u32 = 4;
/// The level from which a CPU model may have more than [`CPU_MAX_LEGACY`] bytes.
pub const LONG_CPUS_SINCE: u32 = 5;

/// The level from which VMs get a UUID at their next start: an older daemon would start them without it.
pub const UUIDS_SINCE: u32 = 5;
/// The level from which a VM restarts if its guest hangs.
pub const WATCHDOGS_SINCE: u32 = 5;
/// The level from which VMs have priorities.
pub const PRIORITIES_SINCE: u32 = 5;
/// The level from which a VM with a queued migration cannot attach a volume that would stay behind.
pub const QUEUED_ATTACH_CHECK_SINCE: u32 = 5;
/// The level from which a node may be a witness.
pub const WITNESS_SINCE: u32 = 5;
/// The level from which faults can be injected.
pub const CHAOS_SINCE: u32 = 5;
/// The level from which a secondary can report a failed takeover, or the loss of its copy.
pub const FAILED_TAKEOVERS_SINCE: u32 = 5;
/// The level from which the log knows how long failovers took.
pub const FAILOVERS_SINCE: u32 = 5;
/// The level from which NICs offload checksums and segmentation: an older daemon could not load such a guest.
pub const OFFLOADS_SINCE: u32 = 5;

/// The level from which a lockstep VM stays protected while it migrates or its secondary is replaced.
pub const SUCCESSORS_SINCE: u32 = 6;
/// The level from which a volume may grow while its VM is in lockstep.
pub const LOCKSTEP_GROW_SINCE: u32 = 6;
/// The level from which disks and NICs can be hotplugged in lockstep.
pub const LOCKSTEP_HOTPLUG_SINCE: u32 = 6;
/// The level from which a daemon can be asked whether it has retained memory of a guest.
pub const RETAINED_MEMORY_SINCE: u32 = 6;
/// The level from which the log counts the time for which VMs lack their protection.
pub const UNPROTECTED_TIME_SINCE: u32 = 6;
/// The level from which VMs have screens and CD-ROM drives.
pub const SCREENS_SINCE: u32 = 6;
/// The level from which there are users.
pub const USERS_SINCE: u32 = 6;
/// The level from which NICs have VLANs: an older daemon would put them into the bridge's default one.
pub const VLANS_SINCE: u32 = 6;
/// The level from which NICs have guards, and a guest's device state lists the MAC addresses behind them.
pub const GUARDS_SINCE: u32 = 9;
/// The level from which VMs have a TPM, Secure Boot, and a machine for Windows.
pub const WINDOWS_SINCE: u32 = 6;

/// The level from which a snapshot's replicas are cloned while the guest runs.
pub const BACKGROUND_CLONES_SINCE: u32 = 7;
/// The level from which users set the serial numbers of volumes.
pub const SERIALS_SINCE: u32 = 7;
/// The level from which all volumes of a VM roll back to its last epoch together.
pub const REWINDS_SINCE: u32 = 7;
/// The level from which events record failed hosts and a lost quorum.
pub const AVAILABILITY_SINCE: u32 = 7;
/// The level from which a VM's time without protection includes that in which its volumes prevent a restart.
pub const STORAGE_UNPROTECTED_TIME_SINCE: u32 = 7;
/// The level from which one conditional entry can change all settings of a VM.
pub const CONDITIONAL_CHANGES_SINCE: u32 = 7;
/// The level from which the cluster rebuilds replicas, evacuates hosts, knows racks and sends notifications.
pub const HEALING_SINCE: u32 = 7;
/// The level from which lockstep protects a VM with a TPM.
pub const LOCKSTEP_TPM_SINCE: u32 = 7;
/// The level from which VMs can have more CPU flags, more than eight volumes, resource limits, hot-add, a random number
/// generator and a generation ID.
pub const LARGE_GUESTS_SINCE: u32 = 7;
/// Daemons report the status of many VMs or volumes in one RPC.
pub const STATUS_BATCHES_SINCE: u32 = 7;
/// The level from which there are backups, and deleted VMs and volumes can be undeleted.
pub const BACKUPS_SINCE: u32 = 7;
/// The level from which VMs have SATA disks and e1000e NICs, and keep the UUID with which they are created.
pub const IMPORTS_SINCE: u32 = 7;
/// The level from which VMs have tags and notes.
pub const TAGS_SINCE: u32 = 7;
/// The level from which there are images.
pub const IMAGES_SINCE: u32 = 7;
/// Roles with limits, single sign-on, and sessions that all nodes accept.
pub const TEAMS_SINCE: u32 = 7;

/// The level from which the log lists each repository's backups, and jobs recover from a wrong clock and notice deleted
/// VMs. Also that of immediate prunes, and of verifying read-only repositories.
pub const BACKUP_INVENTORY_SINCE: u32 = 8;
/// The level from which daemons announce their exit, and the cluster can be shut down as a whole.
pub const SHUTDOWN_SINCE: u32 = 8;
/// The level from which a node may join at the address of one that is down.
pub const ADDRESS_REUSE_SINCE: u32 = 8;
/// The level from which hosts report which of their bridges have an uplink.
pub const UPLINK_INVENTORY_SINCE: u32 = 8;
/// The level from which self-healing and rollbacks leave replicas in the pools that a user has chosen.
pub const STABLE_REPLICAS_SINCE: u32 = 8;
/// The level from which each disk has its own bus, and VMs have a boot order.
pub const DISK_LAYOUTS_SINCE: u32 = 8;
/// The level from which new VMs get hardware version 1.
pub const HARDWARE_VERSIONS_SINCE: u32 = 8;
/// The level from which an image records the firmware that it needs.
pub const IMAGE_FIRMWARE_SINCE: u32 = 8;
/// The level from which a rename keeps track of the volumes that were created with a VM.
pub const OWN_VOLUMES_SINCE: u32 = 8;
/// The level from which a part of each shared limit is reserved for the cluster and its admins.
pub const RESERVES_SINCE: u32 = 8;
/// The level from which the log also refuses to copy a running VM of hardware version 0 with nested virtualisation.
pub const INHERITED_NESTING_REFUSED_SINCE: u32 = 9;
/// The level from which a VM records the TSC frequency with which its guest has booted.
pub const GUEST_TSC_SINCE: u32 = 9;
/// The level from which tags have quotas, and backup jobs can protect their backups.
pub const QUOTAS_SINCE: u32 = 8;
/// The level from which each group's networks count for its own tags, a trunk needs no untagged network, a shared
/// volume keeps its tags, similar tags count as one, and a user of the provider is known by their ID there.
pub const EXACT_SCOPES_SINCE: u32 = 8;
/// The level from which webhooks have formats, and hosts keep the secrets of channels and of single sign-on outside the
/// log.
pub const HOST_SECRETS_SINCE: u32 = 8;
/// The level from which the event of a resolved problem omits the advice.
pub const SHORT_RESOLUTIONS_SINCE: u32 = 8;
/// Crashes of daemons are recorded as events, and a guest that was rescued on its migration's target may resume there.
pub const CRASH_RESCUE_SINCE: u32 = 8;
/// The level from which a lockstep pair must fit into the memory budgets of its nodes.
pub const MEMORY_BUDGETS_SINCE: u32 = 8;
/// Daemons answer the UDP ports from which their peers send copies over any link.
pub const COPY_PORTS_SINCE: u32 = 8;
/// Daemons take part in the measurements of `node check --peer`.
pub const PEER_CHECK_SINCE: u32 = 8;
/// Hosts keep copies of each other's usage history.
pub const USAGE_HISTORY_SINCE: u32 = 8;
/// A VM can be cloned in one step, and its volumes can be held for that.
pub const VM_CLONES_SINCE: u32 = 8;
/// A volume remembers whether a guest has run with it.
pub const BOOTED_VOLUMES_SINCE: u32 = 8;
/// The cluster can have a default pool.
pub const DEFAULT_POOL_SINCE: u32 = 8;
/// A new volume records the replicas that it cannot have yet, and upgraded clusters rebuild replicas.
pub const WANTED_REPLICAS_SINCE: u32 = 9;
/// A repair follows the majority, and replicas that may differ are neither copied nor trusted.
pub const MAJORITY_REPAIR_SINCE: u32 = 9;
/// A pool that is short of space drops only its own replicas of deleted volumes, and events name purged VMs.
pub const PARTIAL_PURGES_SINCE: u32 = 9;
/// Imports, clones and restores reserve their space.
pub const SPACE_RESERVATIONS_SINCE: u32 = 9;
/// The gateways of a pool stay where they are while its hosts reach different NFS servers.
pub const SERVER_SPLITS_SINCE: u32 = 9;
/// A pool in memory is added only on request.
pub const UNSAFE_POOLS_SINCE: u32 = 9;
/// The recovery from a lost quorum halts the restores in progress.
pub const HALTED_RESTORES_SINCE: u32 = 9;
/// The old replica of a finished storage migration leaves the in-sync set without an event.
pub const QUIET_MIGRATIONS_SINCE: u32 = 8;
/// An undeleted VM remembers its last backup.
pub const UNDELETED_BACKUPS_SINCE: u32 = 8;
/// A restored VM continues its original's backups, a VM can be rolled back to a backup, and repositories on unsafe
/// storage need consent.
pub const BACKUP_IDENTITIES_SINCE: u32 = 9;
/// Jobs protect their backups, users with limits cannot lift an admin's limits on a VM, the last admin cannot lock
/// themselves out, and a VM that goes to another team leaves its site.
pub const TEAM_SAFEGUARDS_SINCE: u32 = 9;
/// Hosts report the names in their HTTPS certificates, and the CA has a certificate that is limited to them.
pub const NAME_CONSTRAINTS_SINCE: u32 = 9;
/// The event of a VM's change names only that change, and a new name.
pub const EXACT_CHANGE_EVENTS_SINCE: u32 = 8;
/// There are shared pools, whose replicas have gateways.
pub const SHARED_POOLS_SINCE: u32 = 8;

/// Daemons say which requirements of VMs their host does not meet.
pub const REHEARSAL_SINCE: u32 = 9;
/// The VMs of a host get no more memory than it has, unless the cluster allows overcommit.
pub const MEMORY_ADMISSION_SINCE: u32 = 9;
/// The cluster has a setting for the protection of new VMs, and a volume counts with the replicas that it will get.
pub const DEFAULT_PROTECTION_SINCE: u32 = 9;
/// A VM gets an event when its host goes down or returns, and when a disk error pauses it.
pub const OUTAGE_EVENTS_SINCE: u32 = 9;

impl Command {
    /// The cluster level that this entry needs: the first at which every daemon understands it. The entry is refused
    /// below that level, because an older daemon could not decode it, or would apply it differently.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Vm(command) => command.level(),
            Self::Volume(command) => volume_command_level(command),
            Self::Access(command) => access_command_level(command),
            Self::Backup(command) => backup_command_level(command),
            Self::Notify(command) => notify_command_level(command),
            Self::Chaos(command) => chaos_command_level(command),
            Self::RecycleBin(RecycleBinCommand::DropDeletedReplicas { .. }) => PARTIAL_PURGES_SINCE,
            Self::RecycleBin(_) => BACKUPS_SINCE,
            // An option that is newer than its command raises the level only if it is used. Older daemons would skip
            // it.
            Self::Image(ImageCommand::AddImage { uefi: Some(_), .. }) => IMAGE_FIRMWARE_SINCE,
            Self::Image(_) => IMAGES_SINCE,
            Self::CreateVm { spec, .. } => spec_level(spec),
            Self::CreateVolume { size, .. } => volume_size_level(*size),
            Self::AnnounceExit { .. }
            | Self::AnnounceQuorumEnd { .. }
            | Self::ShutDownCluster {}
            | Self::ResumeVms { .. } => SHUTDOWN_SINCE,
            Self::ReportUplinks { present, .. } if !present.is_empty() => UPLINK_INVENTORY_SINCE,
            Self::ReportCrash { .. } | Self::ReportEntryDrop { .. } => CRASH_RESCUE_SINCE,
            Self::SetMemoryBudget { .. } => MEMORY_BUDGETS_SINCE,
            Self::SetDefaultPool { .. } => DEFAULT_POOL_SINCE,
            Self::SetDefaultProtection { .. } => DEFAULT_PROTECTION_SINCE,
            Self::SetMemoryOvercommit { .. } => MEMORY_ADMISSION_SINCE,
            Self::AddSharedPool { .. }
            | Self::AdoptImage { .. }
            | Self::SetCephLogin { .. }
            | Self::SetNfsLocation { .. }
            | Self::ReportPoolPath { .. }
            | Self::ReportGracePeriod { .. } => SHARED_POOLS_SINCE,
            Self::ReportServerSplit { .. } => SERVER_SPLITS_SINCE,
            Self::RewindVolumes { .. } => REWINDS_SINCE,
            Self::RecordAvailability { .. } => AVAILABILITY_SINCE,
            Self::ChangeSettings { .. }
            | Self::SetRack { .. }
            | Self::SetLink { .. }
            | Self::ReportUplinks { .. }
            | Self::CaKeyStored {}
            | Self::StartJob { .. }
            | Self::EndJob { .. }
            | Self::BeginBalance {}
            | Self::EndBalance { .. }
            | Self::DrainNode { drain: Some(DrainSpec { evacuates_replicas: true, .. }), .. } => HEALING_SINCE,
            Self::DecideGuards { .. } | Self::ReserveIps { .. } => GUARDS_SINCE,
            Self::AddToken { witness: true, .. } => WITNESS_SINCE,
            // These commands came with levels 4 and 3, and have no constant of their own.
            Self::RollBack { .. } | Self::AdoptPool { .. } => 4,
            Self::SetHaOverrides { .. } | Self::LabelNode { .. } | Self::DrainNode { .. } => 3,
            // Level 0: every version understands these.
            Self::Bootstrap { .. }
            | Self::AddToken { .. }
            | Self::Join { .. }
            | Self::StartIncarnation { .. }
            | Self::Cancel { .. }
            | Self::RecordDowntime { .. }
            | Self::RemoveNode { .. }
            | Self::AddPool { .. }
            | Self::RemovePool { .. } => 0,
        }
    }
}

/// The cluster level that a VM with these settings needs: that of the newest setting in use, or 0 if every version
/// knows them all. An older daemon would skip a setting that it does not know. The first match wins, so newer settings
/// must come first.
fn spec_level(spec: &VmSpec) -> u32 {
    let VmSpec {
        nics,
        cpu,
        disks,
        ports,
        watchdog,
        priority,
        screen,
        secure_boot,
        windows,
        rng,
        vmgenid,
        limits,
        max_vcpus,
        max_memory_mib,
        sata_disks,
        disk_layout,
        annotations,
        hardware_version,
        // These do not raise the level.
        name: _,
        memory_mib: _,
        vcpus: _,
        kernel: _,
        initrd: _,
        append: _,
        machine: _,
        autostart: _,
        guest_agent: _,
        uuid: _,
    } = spec;

    // These settings came with one level. `cpu` is QEMU's model with its flags, whose length limit was raised twice.
    let is_large_guest = cpu.len() > CPU_MAX_LEVEL_6
        || *rng
        || *vmgenid
        || limits.is_some()
        || max_vcpus.is_some()
        || max_memory_mib.is_some();
    let has_emulated_devices = *sata_disks > 0 || nics.iter().any(|nic| !nic.model.is_virtio());
    let has_tpm = disks.iter().any(|disk| disk.role == DiskRole::Tpm);

    if has_guards(nics) {
        GUARDS_SINCE
    } else if *hardware_version > 0 {
        HARDWARE_VERSIONS_SINCE
    } else if disk_layout.is_some() {
        DISK_LAYOUTS_SINCE
    } else if is_large_guest {
        LARGE_GUESTS_SINCE
    } else if annotations.is_some() {
        TAGS_SINCE
    } else if has_emulated_devices {
        IMPORTS_SINCE
    } else if *screen {
        SCREENS_SINCE
    } else if nics.iter().any(Nic::has_vlans) {
        VLANS_SINCE
    } else if has_tpm || *secure_boot || *windows {
        WINDOWS_SINCE
    } else if cpu.len() > CPU_MAX_LEGACY {
        LONG_CPUS_SINCE
    } else if !watchdog.is_none() {
        WATCHDOGS_SINCE
    } else if !priority.is_normal() {
        PRIORITIES_SINCE
    } else if ports.is_some() {
        HOTPLUG_SINCE
    } else {
        0
    }
}

/// The level of the newest setting in a change. The first match wins, so newer settings must come first. An older
/// daemon would skip a setting that it does not know.
pub(crate) fn spec_change_level(change: &VmSpecChange) -> u32 {
    let VmSpecChange {
        disks,
        nics,
        cpu,
        watchdog,
        priority,
        screen,
        secure_boot,
        windows,
        rng,
        vmgenid,
        max_vcpus,
        max_memory_mib,
        sata_disks,
        disk_layout,
        annotations,
        limits,
        placement,
        protection,
        expect,
        // These need no higher level than the command itself.
        name: _,
        autostart: _,
        memory_mib: _,
        vcpus: _,
        kernel: _,
        initrd: _,
        append: _,
        machine: _,
        ports: _,
    } = change;

    let cpu_len = cpu.as_ref().map_or(0, String::len);
    let nics = nics.as_deref().unwrap_or_default();
    // These settings came with one level. `cpu` is QEMU's model with its flags, whose length limit was raised twice.
    let is_for_large_guest = cpu_len > CPU_MAX_LEVEL_6
        || *rng == Some(true)
        || *vmgenid == Some(true)
        || limits.is_some()
        || max_vcpus.is_some()
        || max_memory_mib.is_some();
    let has_emulated_devices =
        sata_disks.is_some_and(|count| count > 0) || nics.iter().any(|nic| !nic.model.is_virtio());
    let has_tpm = disks.iter().flatten().any(|disk| disk.role == DiskRole::Tpm);

    if has_guards(nics) {
        GUARDS_SINCE
    } else if disk_layout.is_some() {
        DISK_LAYOUTS_SINCE
    } else if placement.is_some() || protection.is_some() || expect.is_some() {
        CONDITIONAL_CHANGES_SINCE
    } else if is_for_large_guest {
        LARGE_GUESTS_SINCE
    } else if annotations.is_some() {
        TAGS_SINCE
    } else if has_emulated_devices {
        IMPORTS_SINCE
    } else if screen.is_some() {
        SCREENS_SINCE
    } else if nics.iter().any(Nic::has_vlans) {
        VLANS_SINCE
    } else if secure_boot.is_some() || windows.is_some() || has_tpm {
        WINDOWS_SINCE
    } else if cpu_len > CPU_MAX_LEGACY {
        LONG_CPUS_SINCE
    } else if watchdog.is_some() {
        WATCHDOGS_SINCE
    } else if priority.is_some() {
        PRIORITIES_SINCE
    } else {
        // The level that introduced `ChangeVm` itself.
        4
    }
}

fn has_guards(nics: &[Nic]) -> bool {
    nics.iter().any(|nic| !nic.guard.is_unset())
}

/// The cluster level from which every daemon understands this command; 0 if all versions do.
fn volume_command_level(command: &VolumeCommand) -> u32 {
    match command {
        VolumeCommand::WantReplicas { .. } => WANTED_REPLICAS_SINCE,
        VolumeCommand::ReserveSpace { .. } => SPACE_RESERVATIONS_SINCE,
        VolumeCommand::AnnotateVolume { .. } => TAGS_SINCE,
        VolumeCommand::SetSerial { .. } => SERIALS_SINCE,
        // Two purposes of a hold are newer than the command itself, so their arms come before its general one.
        VolumeCommand::HoldVolume { purpose: VolumeHoldPurpose::Backup, .. } => BACKUPS_SINCE,
        VolumeCommand::HoldVolume { purpose: VolumeHoldPurpose::Clone, .. } => VM_CLONES_SINCE,
        VolumeCommand::ReportMismatch { outvoted, .. } if !outvoted.is_empty() => MAJORITY_REPAIR_SINCE,
        VolumeCommand::BeginRebuild { .. }
        | VolumeCommand::AbortRebuild { .. }
        | VolumeCommand::SetReplicaCount { .. }
        | VolumeCommand::ReportMismatch { .. } => HEALING_SINCE,
        VolumeCommand::GrowVolume { size, .. } => volume_size_level(*size),
        VolumeCommand::RenameVolume { .. }
        | VolumeCommand::ForceStaleReplica { .. }
        | VolumeCommand::Snapshot { .. }
        | VolumeCommand::FinishSnapshot { .. }
        | VolumeCommand::CloneVolume { .. }
        | VolumeCommand::HoldVolume { purpose: VolumeHoldPurpose::Snapshot, .. } => 4,
        VolumeCommand::DeleteVolume { .. }
        | VolumeCommand::ReplicaMade { .. }
        | VolumeCommand::ReplicaFailed { .. }
        | VolumeCommand::AddReplica { .. }
        | VolumeCommand::RemoveReplica { .. }
        | VolumeCommand::LeaveSet { .. }
        | VolumeCommand::JoinSet { .. }
        | VolumeCommand::AttachVolume { .. }
        | VolumeCommand::DetachVolume { .. }
        | VolumeCommand::HoldVolume { .. }
        | VolumeCommand::ReleaseHold { .. }
        | VolumeCommand::BeginStorageMigration { .. }
        | VolumeCommand::RecordComparison { .. }
        | VolumeCommand::EndStorageMigration { .. } => 0,
    }
}

/// Below level 4, sizes are whole blocks.
fn volume_size_level(size: u64) -> u32 {
    let ends_within_a_block = size.is_multiple_of(SECTOR_BYTES) && !size.is_multiple_of(VOLUME_BLOCK_BYTES);
    if ends_within_a_block { 4 } else { 0 }
}

fn chaos_command_level(command: &ChaosCommand) -> u32 {
    let names_crash = match command {
        ChaosCommand::AllowFaults { kinds, .. } => kinds.contains(&FaultKind::Crash),
        ChaosCommand::BeginFault { kind, .. } => *kind == FaultKind::Crash,
        ChaosCommand::EndFault { .. } | ChaosCommand::AbortFaults { .. } => false,
    };
    if names_crash { CRASH_RESCUE_SINCE } else { CHAOS_SINCE }
}

/// The cluster level that a command about users and sign-in needs.
fn access_command_level(command: &AccessCommand) -> u32 {
    // The provider's secret is kept on the hosts instead of in the log, which older daemons do not support.
    if let AccessCommand::SetProvider { provider: Some(provider) } = command
        && provider.stored_secret.is_some()
    {
        return HOST_SECRETS_SINCE;
    }
    command.level()
}

/// The cluster level that a backup command needs. Some settings are newer than their commands, and older daemons would
/// skip them.
fn backup_command_level(command: &BackupCommand) -> u32 {
    if command.needs_backup_identities() {
        return BACKUP_IDENTITIES_SINCE;
    }
    if let BackupCommand::RestoreVm { spec, .. } = command
        && has_guards(&spec.nics)
    {
        return GUARDS_SINCE;
    }
    if let BackupCommand::RestoreVm { spec, .. } = command
        && spec.disk_layout.is_some()
    {
        return DISK_LAYOUTS_SINCE;
    }
    // Protected backups came with the same level as quotas.
    if let BackupCommand::CreateBackupJob { settings, .. } | BackupCommand::ChangeBackupJob { settings, .. } = command
        && settings.protects_backups
    {
        return QUOTAS_SINCE;
    }
    command.level()
}

/// The cluster level that a command about notifications needs.
fn notify_command_level(command: &NotifyCommand) -> u32 {
    match command {
        // Secrets outside the log and webhook formats other than JSON came with the same level.
        NotifyCommand::AddChannel { secret: Some(_), .. } | NotifyCommand::MoveSecret { .. } => HOST_SECRETS_SINCE,
        NotifyCommand::AddChannel { target: NotifyTarget::Webhook { format, .. }, .. } if !format.is_json() => {
            HOST_SECRETS_SINCE
        }
        // Notifications themselves came with the level of self-healing.
        NotifyCommand::AddChannel { .. }
        | NotifyCommand::RemoveChannel { .. }
        | NotifyCommand::RecordProblems { .. }
        | NotifyCommand::RecordDelivery { .. } => HEALING_SINCE,
    }
}

impl ApplySafetyChecks {
    /// The cluster level that `command` needs.
    #[must_use]
    pub fn required_level(&self, command: &Command) -> u32 {
        if matches!(command, Command::AddPool { .. }) {
            // Tests of upgrades treat this command as a new one.
            return command.level().max(self.pools_level);
        }
        command.level()
    }
}

impl ClusterState {
    /// Checks that all nodes understand `command`.
    ///
    /// # Errors
    /// [`Refusal::LevelTooLow`].
    pub fn check_level(&self, rules: &ApplySafetyChecks, command: &Command) -> Result<(), Refusal> {
        let needed = rules.required_level(command);
        let cluster = self.level;
        if needed > cluster { Err(Refusal::LevelTooLow { needed, cluster }) } else { Ok(()) }
    }

    /// True if this node's daemon understands `level`, even if others do not yet.
    #[must_use]
    pub fn has_level(&self, node: NodeId, level: u32) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.capabilities.level() >= level)
    }

    /// The nodes that keep the cluster from the next level, each with its own level.
    pub fn outdated_nodes(&self) -> impl Iterator<Item = (NodeId, u32)> {
        // A node whose daemon has never started has reported no level, and does not hold the cluster back.
        let started = self.nodes.values().filter(|node| node.incarnation != Incarnation::default());
        let levels = started.map(|node| (node.id, node.capabilities.level()));
        let highest = self.nodes.values().map(|node| node.capabilities.level()).max().unwrap_or_default();
        // If no node supports more than the others, no upgrade is under way and none is outdated.
        levels.filter(move |(_, level)| *level < highest && *level <= self.level)
    }
}

impl LogEntryApplier<'_> {
    /// Refuses a daemon that does not understand messages already in use.
    pub(super) fn check_daemon_level(&self, node: &str, level: u32) -> Result<(), Refusal> {
        let cluster = self.state.level;
        if level < cluster {
            return Err(Refusal::DaemonTooOld { node: node.into(), level, cluster });
        }
        Ok(())
    }

    /// Raises the level to the highest that all nodes that ever started understand.
    pub(super) fn raise_level(&mut self) {
        // A node whose daemon has never started has reported no level. If it is too old, it is refused at its first
        // start.
        let started = self.state.nodes.values().filter(|node| node.incarnation != Incarnation::default());
        let common = started.map(|node| node.capabilities.level()).min().unwrap_or_default();
        if common > self.state.level {
            if self.state.level < MEMORY_BUDGETS_SINCE && common >= MEMORY_BUDGETS_SINCE {
                self.fit_budgets_to_lockstep_vms();
            }
            if self.state.level < TEAM_SAFEGUARDS_SINCE && common >= TEAM_SAFEGUARDS_SINCE {
                self.protect_backups_of_all_jobs();
            }
            if self.state.level < GUARDS_SINCE && common >= GUARDS_SINCE {
                self.introduce_guards();
            }
            self.state.level = common;
            let text = format!("all nodes support level {common}; older versions of pollux can no longer participate");
            self.record_event(EventSubject::default(), text);
            self.enable_rebuilds_by_default();
        }
    }
}
