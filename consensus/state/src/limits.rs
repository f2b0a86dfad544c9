//! Limits on everything that the cluster remembers (safety rule 20). Text lengths are in bytes. Together the limits
//! keep the largest possible state below [`pollux_wire::limits::STATE_BYTES_MAX`]; a test builds and measures it.

/// The level from which the limits are those below, and an entry may hold several proposals.
pub const LARGE_CLUSTERS_SINCE: u32 = 7;

/// The limits that depend on the cluster's level, because all nodes must refuse and forget alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterLimits {
    /// See [`VMS_MAX`].
    pub vms: usize,
    /// See [`VOLUMES_MAX`].
    pub volumes: usize,
    /// See [`EVENTS_MAX`].
    pub events: usize,
    /// See [`OUTCOMES_MAX`].
    pub outcomes: usize,
    /// See [`TOKENS_MAX`].
    pub tokens: usize,
}

impl ClusterLimits {
    /// The limits at this level.
    #[must_use]
    pub const fn at_level(level: u32) -> Self {
        if level >= LARGE_CLUSTERS_SINCE {
            Self { vms: VMS_MAX, volumes: VOLUMES_MAX, events: EVENTS_MAX, outcomes: OUTCOMES_MAX, tokens: TOKENS_MAX }
        } else {
            Self { vms: 4096, volumes: 4096, events: 1024, outcomes: OUTCOMES_MAX_LEVEL_6, tokens: 64 }
        }
    }
}

/// Members, dead ones included.
pub const NODES_MAX: usize = 256;
/// Removed nodes whose names and keys are remembered; the oldest make room for new ones. Ids are never reused even so,
/// because new ones are above [`crate::ClusterState::last_node_id`].
pub const REMOVED_NODES_MAX: usize = 256;
/// VMs, those in the recycle bin included. Older feature levels allow fewer.
pub const VMS_MAX: usize = 8192;
/// Join tokens, used ones included. Expired ones make room for new ones. All hosts can join within minutes.
pub const TOKENS_MAX: usize = 2 * NODES_MAX;
/// Operations remembered, running ones included. Finished ones make room for new ones, the earliest accepted first.
pub const OPERATIONS_MAX: usize = 256;
/// Running operations beyond those that admins may start, and as many again for the cluster's own.
pub const RESERVED_OPERATIONS: usize = 128;
/// All operations, with both reserves.
pub const OPERATIONS_WITH_RESERVES_MAX: usize = OPERATIONS_MAX + 2 * RESERVED_OPERATIONS;
/// Running operations on the VMs and volumes of a user with limits.
pub const TEAM_OPERATIONS_MAX: usize = OPERATIONS_MAX / 2;
/// Events remembered. The oldest make room for new ones. The loss of 20 hosts with 1,000 VMs writes about 18,000,
/// rebuilds included.
pub const EVENTS_MAX: usize = 32_768;
/// Proposals whose outcome is remembered: several attempts' worth at the highest rate. A later retry is skipped
/// ([`crate::ClusterState::apply_attempt`]).
pub const OUTCOMES_MAX: usize = 32_768;
/// The same below [`LARGE_CLUSTERS_SINCE`], where a later retry counts as a new proposal.
pub const OUTCOMES_MAX_LEVEL_6: usize = 8192;

/// Pools of all nodes together.
pub const POOLS_MAX: usize = 1024;
/// Shared pools among those. Each takes a process on every host.
pub const SHARED_POOLS_MAX: usize = 32;
/// Volumes, snapshots included.
pub const VOLUMES_MAX: usize = 32_768;
/// Replicas that a new volume may have.
pub const INITIAL_REPLICAS_MAX: usize = 3;
/// Replicas of one volume: the initial maximum, plus one for a storage migration.
pub const REPLICAS_MAX: usize = 4;
/// Sessions that a VM needs between two hosts besides those of its volumes: a lockstep pair and a migration, with five
/// each, and its console and screen.
const SESSIONS_PER_VM: usize = 16;
const _: () = assert!(
    VOLUMES_MAX * REPLICAS_MAX + VMS_MAX * SESSIONS_PER_VM <= pollux_wire::limits::SESSIONS_PER_CONNECTION_MAX,
    "whatever the cluster accepts must fit on the connection between two hosts"
);
/// Size of a volume, in bytes: 1 MiB to 16 TiB.
pub const VOLUME_BYTES: core::ops::RangeInclusive<u64> = 1 << 20..=16 << 40;
/// Sector of a disk, in bytes. The size of a volume is a multiple of it.
pub const SECTOR_BYTES: u64 = 512;
/// Replicas are stored in whole blocks of this size, in bytes.
pub const VOLUME_BLOCK_BYTES: u64 = 4096;
/// Volumes of one VM: its disks, two ISOs, firmware variables and TPM state.
pub const DISKS_MAX: usize = DATA_DISKS_MAX + 4;
/// The same below [`crate::feature_level::LARGE_GUESTS_SINCE`].
pub const DISKS_MAX_LEVEL_6: usize = 8;
/// Disks that a guest sees.
pub const DATA_DISKS_MAX: usize = 24;
/// Disks in a VM without hotplug ports. One with ports has them in groups of this many.
pub const DISKS_PER_PORT_GROUP: usize = 8;
/// CD-ROM drives of a VM with a screen: one for an installer, and one for its drivers.
pub const CDROM_DRIVES: u8 = 2;
/// Length of a pool's path, in bytes.
pub const POOL_PATH_MAX: usize = 1024;
/// Length of the list of a Ceph cluster's monitors, in bytes.
pub const CEPH_MONITORS_MAX: usize = 2048;
/// Length of the name of a Ceph pool, namespace or user, in bytes.
pub const CEPH_NAME_MAX: usize = 128;
/// Length of a path on an NFS server, in bytes.
pub const NFS_PATH_MAX: usize = 1024;
/// Length of the reason why a replica cannot be used, in bytes. Longer texts are cut.
pub const FAILURE_REASON_MAX: usize = 160;
/// Maximum retention of an old replica after a storage migration, in milliseconds: four weeks. After that it is a
/// backup, not a way to undo the migration.
pub const OLD_REPLICA_RETENTION_MS_MAX: u64 = 28 * 24 * 3_600_000;

/// Time for which the kernel lets frames of a VM in lockstep pass, in milliseconds, counted from the sending of the
/// last epoch that the secondary acknowledged. It adds to every failover, so it is as short as a busy host allows.
pub const PAIR_FENCE_MS: u64 = 200;
/// Nodes that must have started before a VM can be protected by lockstep: with fewer, the loss of one can leave no
/// quorum to decide the failover (safety rule 21).
pub const PAIR_NODES_MIN: usize = 3;

/// Length of the name of a node, a VM, a pool or a volume, in bytes.
pub const NAME_MAX: usize = 40;
/// Length of a path, in bytes.
pub const PATH_MAX: usize = 4096;
/// Length of a kernel command line, in bytes.
pub const KERNEL_CMDLINE_MAX: usize = 2048;
/// Length of the name of a bridge, in bytes: Linux's limit for an interface (`IFNAMSIZ` less its NUL).
pub const BRIDGE_MAX: usize = 15;
/// Length of a QEMU machine type, in bytes.
pub const MACHINE_MAX: usize = 40;
/// Length of a QEMU CPU model with its flags, in bytes.
pub const CPU_MAX: usize = 512;
/// The same below [`crate::feature_level::LARGE_GUESTS_SINCE`].
pub const CPU_MAX_LEVEL_6: usize = 256;
/// The same below [`crate::feature_level::LONG_CPUS_SINCE`].
pub const CPU_MAX_LEGACY: usize = 128;
/// NICs of one VM.
pub const NICS_MAX: usize = 8;
/// The IP addresses, prefixes and additional MAC addresses in the guards of one VM's NICs.
pub const GUARD_ADDRESSES_MAX: usize = 32;
/// Reserved IP addresses and prefixes of a cluster.
pub const RESERVED_IPS_MAX: usize = 1024;
/// MTU of a NIC, in bytes: from the IPv6 minimum to the jumbo frame size that switches commonly support.
pub const NIC_MTU: core::ops::RangeInclusive<u32> = 1_280..=9_000;
/// Default MTU of a NIC, in bytes: Ethernet's.
pub const NIC_MTU_DEFAULT: u32 = 1_500;
/// VLAN IDs; IEEE 802.1Q reserves 0 and 4095.
pub const VLANS: core::ops::RangeInclusive<u16> = 1..=4_094;
/// VLAN ranges in the trunk of one NIC.
pub const TRUNK_RANGES_MAX: usize = 8;
/// Guest memory, in MiB.
pub const MEMORY_MIB: core::ops::RangeInclusive<u64> = 32..=1_048_576;
/// vCPUs of one VM.
pub const VCPUS: core::ops::RangeInclusive<u32> = 1..=64;
/// Time after which the kernel drops all frames of a node's guests, in milliseconds, counted from the last moment at
/// which the daemon was known to be awake (safety rule 5). Several times the renewal interval, so that a busy host does
/// not silence its guests, and longer than an election, so that guests under a lease do not stop at each change of
/// leader.
pub const FENCE_MS: u64 = 2_250;
/// Maximum age of a confirmation from the log that lets a guest's frames pass, in milliseconds, counted from the
/// request.
pub const CONFIRMATION_AGE_MS: u64 = 1_250;
/// Time after the leader's last reply to a node, in milliseconds, after which no guest that needs a lease can act there
/// (safety rule 7): the reply may have been used at the end of [`CONFIRMATION_AGE_MS`], which opens the fence for
/// another [`FENCE_MS`]; 250 ms allow for clock drift.
pub const LEASE_MS: u64 = CONFIRMATION_AGE_MS + FENCE_MS + 250;
/// How long a host that has just taken a VM over may be unresponsive before the VM is started elsewhere, in
/// milliseconds. Its daemon may return and report a failed takeover, so that the previous owner can resume the guest.
pub const TAKEOVER_MS_MAX: u64 = 20_000;
/// How long a host must be unresponsive before an operator may declare it lost, in milliseconds: twice the time after
/// which a suspended host sends no more frames.
pub const LOST_AFTER_MS: u64 = 2 * (CONFIRMATION_AGE_MS + FENCE_MS);

/// Maximum blackout that a user may ask for, in milliseconds.
pub const BLACKOUT_MS: core::ops::RangeInclusive<u32> = 10..=60_000;
/// Maximum delay of the output of a VM in lockstep that a user may ask for, in milliseconds.
pub const LATENCY_MS: core::ops::RangeInclusive<u32> = 1..=10_000;
/// Allowed limits on the share of time for which a lockstep VM is throttled by the link, in percent.
pub const THROTTLE_PERCENT: core::ops::RangeInclusive<u8> = 1..=99;
/// Allowed rate limits for a migration, in bytes per second. Below the minimum, a sizeable migration takes days; the
/// maximum is beyond any link.
pub const BANDWIDTH: core::ops::RangeInclusive<u64> = 100_000..=1_000_000_000_000;
/// Concurrent migrations from or to one node. Further ones are queued: with more, each would take longer and slow its
/// guest down throughout.
pub const MIGRATIONS_PER_NODE_MAX: usize = 2;

/// The least memory that a host keeps for its system and for all that its daemon does besides lockstep, in MiB.
pub const BASE_SHARE_MIB_MIN: u64 = 512;
/// A node's memory budget as a user sets it, in MiB: up to 16 TiB.
pub const MEMORY_BUDGET_MIB: core::ops::RangeInclusive<u64> = BASE_SHARE_MIB_MIN..=16 << 20;
/// The memory that the VMs of a host may be allowed together, in percent of the host's.
pub const MEMORY_OVERCOMMIT_PERCENT: core::ops::RangeInclusive<u32> = 100..=10_000;
/// Undo data that a secondary keeps for one disk, in MiB.
pub const UNDO_MIB_MAX: u64 = 256;
/// Output that a primary holds for one NIC, in MiB.
pub const HELD_OUTPUT_MIB_MAX: u64 = 128;
/// Pages that a secondary has received and not applied, for any guest, in MiB.
pub const STAGED_MIB_MAX: u64 = 1024;

/// The same for a guest with this much memory. An epoch is no larger than the guest, but several wait during a trial
/// load.
#[must_use]
pub fn staged_mib_max(guest_mib: u64) -> u64 {
    guest_mib.saturating_mul(2).clamp(256, STAGED_MIB_MAX)
}

/// Length of a reason, a cause or a sentence, in bytes. Longer ones are cut.
pub const TEXT_MAX: usize = 512;
/// Length of a host info value, in bytes. Longer ones are truncated.
pub const HOST_INFO_MAX: usize = 256;
/// Bridges a node reports. Further ones are left out.
pub const BRIDGES_MAX: usize = 256;
/// Entries in [`crate::node::HostCapabilities::extra`]. Further ones are dropped.
pub const EXTRA_HOST_INFO_MAX: usize = 16;

/// Users of a cluster.
pub const USERS_MAX: usize = 250;
/// Tags, and networks, to which a user or a group is limited.
pub const SCOPE_ITEMS_MAX: usize = 16;
/// Tags that have a quota.
pub const QUOTAS_MAX: usize = 256;
/// Browser sessions of all users. Beyond this, the oldest ends.
pub const SESSIONS_MAX: usize = 1024;
/// Browser sessions of one user.
pub const SESSIONS_PER_USER_MAX: usize = 16;
/// Groups of the OpenID provider that have a role.
pub const GROUPS_MAX: usize = 64;
/// Bytes of a setting of the OpenID provider, and of a name or an ID that it issues.
pub const OIDC_TEXT_MAX: usize = 255;
/// Bytes of the OpenID provider's CA certificates, as PEM.
pub const OIDC_CERTIFICATES_MAX: usize = 8192;
/// Length of a certificate, in bytes.
pub const CERTIFICATE_MAX: usize = 1024;

/// Tags of one VM, volume or user.
pub const TAGS_MAX: usize = 16;
/// Length of the notes on a VM or an image, in bytes.
pub const NOTES_MAX: usize = 2048;

/// Labels of a node, and VMs, nodes or labels in each kind of affinity rule.
pub const AFFINITY_ENTRIES_MAX: usize = 8;
/// VMs that may stay on a node that is being drained.
pub const DRAIN_EXEMPT_MAX: usize = 64;
/// Longest time for which users can pause automatic restarts, in milliseconds: one day.
pub const HA_OVERRIDE_MS_MAX: u64 = 86_400_000;

/// Delay before a lost replica is rebuilt, in milliseconds: from a daemon's restart to 30 days.
pub const REBUILD_AFTER_MS: core::ops::RangeInclusive<u64> = 10_000..=30 * 86_400_000;
/// Running rebuilds. They fit into [`RESERVED_OPERATIONS`].
pub const REBUILDS_MAX: usize = 64;
/// Length of the reason for an automatic operation, in bytes. Longer ones are cut.
pub const AUTOMATIC_REASON_MAX: usize = 256;

/// Imports and exports under way in the cluster.
pub const JOBS_MAX: usize = 256;
/// Length of the request of one, in bytes.
pub const JOB_REQUEST_MAX: usize = 16 << 10;
/// Daemons that may start one. It may be the cause of their crashes.
pub const JOB_ATTEMPTS_MAX: u32 = 3;

/// Backup repositories.
pub const REPOSITORIES_MAX: usize = 16;
/// Time after which a repository's unresponsive storage counts as failed, in milliseconds.
pub const REPOSITORY_TIMEOUT_MS: core::ops::RangeInclusive<u64> = 2_000..=3_600_000;
/// Period of an S3 object lock, in milliseconds. Nobody can shorten it afterwards, so a typing error must not lock a
/// bucket for centuries.
pub const OBJECT_LOCK_MS: core::ops::RangeInclusive<u64> = 3_600_000..=3_660 * 86_400_000;
/// Tasks that use one repository at the same time.
pub const REPOSITORY_TASKS_MAX: usize = 32;
/// Backups in the inventories of all repositories. At the limit, a new backup replaces the oldest of its repository.
pub const INVENTORY_BACKUPS_MAX: usize = 32 * VMS_MAX;
/// Backups of one repository that are marked as damaged.
pub const DAMAGED_BACKUPS_MAX: usize = 2_048;
/// Deleted VMs whose names a backup job remembers.
pub const BACKUP_JOB_DELETED_VMS_MAX: usize = 256;
/// Due times before its last one that a backup job remembers.
pub const BACKUP_JOB_EARLIER_DUES_MAX: usize = 8;
/// The time by which a job's last run may be ahead of the leader's clock, in milliseconds. Below that, a new leader
/// whose clock is behind waits, rather than repeat the run.
pub const BACKUP_CLOCK_SKEW_MS_MAX: u64 = 60_000;
/// Backup jobs of all repositories together.
pub const BACKUP_JOBS_MAX: usize = 64;
/// VMs that a backup job names.
pub const BACKUP_JOB_VMS_MAX: usize = 4096;
/// Length of a schedule, a time zone, a retention policy or the command of a restore test, in bytes.
pub const BACKUP_SETTING_MAX: usize = 256;
/// Time after which an unfinished backup is reported, in milliseconds.
pub const BACKUP_OVERDUE_MS: core::ops::RangeInclusive<u64> = 1_000..=30 * 86_400_000;
/// Time for a guest to pass a restore test, in milliseconds.
pub const RESTORE_TEST_TIMEOUT_MS: core::ops::RangeInclusive<u64> = 5_000..=6 * 3_600_000;
/// Backup tasks, ended ones included. The oldest results make room for new tasks.
pub const BACKUP_TASKS_MAX: usize = 3 * VMS_MAX;
/// Attempts at one task. A migration, a failover or a stop of its VM interrupts a backup.
pub const BACKUP_ATTEMPTS_MAX: u8 = 8;
/// Volumes that are being restored.
pub const RESTORES_MAX: usize = 1024;
/// Units in which the progress of one is recorded.
pub const RESTORE_UNITS_MAX: u64 = 65_536;
/// Time for which a deleted VM or volume can be undeleted, in milliseconds.
pub const UNDELETE_MS: u64 = 86_400_000;

/// Images in the cluster. Their cached copies count towards [`CACHED_IMAGES_MAX`] instead.
pub const IMAGES_MAX: usize = 256;
/// Cached copies of their volumes, in all pools together.
pub const CACHED_IMAGES_MAX: usize = 16_384;

/// Notification channels.
pub const CHANNELS_MAX: usize = 8;
/// Recipients of one mail channel.
pub const RECIPIENTS_MAX: usize = 8;
/// Length of an address, a URL or a password of a channel, in bytes.
pub const NOTIFY_ADDRESS_MAX: usize = 1024;
/// Problems whose end is awaited. Further ones are reported when there is room.
pub const OPEN_PROBLEMS_MAX: usize = 256;

/// Minimum run time of a QEMU that exited unexpectedly for its start to count as successful, in milliseconds.
pub const STEADY_RUN_MS: u64 = 60_000;
