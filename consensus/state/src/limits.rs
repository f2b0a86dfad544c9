//! Limits on everything that the cluster remembers (safety rule 20). Text lengths are in bytes. Together the limits
//! keep the largest possible state below [`pollux_wire::limits::STATE_BYTES_MAX`]; a test builds and measures it.

/// Members, dead ones included.
pub const NODES_MAX: usize = 256;
/// Removed nodes whose names and keys are remembered; the oldest make room for new ones. Ids are never reused even so,
/// because new ones are above [`crate::ClusterState::last_node`].
pub const REMOVED_MAX: usize = 256;
/// VMs.
pub const VMS_MAX: usize = 4096;
/// Join tokens. Expired ones make room for new ones.
pub const TOKENS_MAX: usize = 64;
/// Operations remembered, running ones included. Finished ones make room for new ones, the earliest accepted first.
pub const OPERATIONS_MAX: usize = 256;
/// Events remembered. The oldest make room for new ones.
pub const EVENTS_MAX: usize = 1024;
/// Proposals whose outcome is remembered. A proposal repeated after this many others counts as a new one, which the
/// comparison of generations then refuses.
pub const OUTCOMES_MAX: usize = 8192;

/// Pools.
pub const POOLS_MAX: usize = 1024;
/// Volumes.
pub const VOLUMES_MAX: usize = 4096;
/// Replicas that a new volume may have.
pub const REPLICAS_AT_FIRST_MAX: usize = 3;
/// Replicas of one volume: the number that it may be created with, and one that replaces another during a move.
pub const REPLICAS_MAX: usize = 4;
/// Size of a volume, in bytes: 1 MiB to 16 TiB.
pub const VOLUME_BYTES: core::ops::RangeInclusive<u64> = 1 << 20..=16 << 40;
/// Sector of a disk, in bytes. The size of a volume is a multiple of it.
pub const SECTOR_BYTES: u64 = 512;
/// Replicas are stored in whole blocks of this size, in bytes.
pub const VOLUME_BLOCK_BYTES: u64 = 4096;
/// Volumes of one VM.
pub const DISKS_MAX: usize = 8;
/// Drives for discs of a VM with a screen: one for an installer, and one for its drivers.
pub const DISC_DRIVES: u8 = 2;
/// Length of a pool's path, in bytes.
pub const POOL_PATH_MAX: usize = 1024;
/// Length of the reason why a replica cannot be used, in bytes. Longer texts are cut.
pub const FAILED_MAX: usize = 160;
/// Longest time for which an old replica is kept after a move, in milliseconds: four weeks. After that it is a backup,
/// not a way to undo the move.
pub const KEEP_MS_MAX: u64 = 28 * 24 * 3_600_000;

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
pub const APPEND_MAX: usize = 2048;
/// Length of the name of a bridge, in bytes: Linux's limit for an interface (`IFNAMSIZ` less its NUL).
pub const BRIDGE_MAX: usize = 15;
/// Length of a QEMU machine type, in bytes.
pub const MACHINE_MAX: usize = 40;
/// Length of a QEMU CPU model with its flags, in bytes.
pub const CPU_MAX: usize = 256;
/// The same below [`crate::level::LONG_CPUS_SINCE`].
pub const CPU_MAX_BEFORE: usize = 128;
/// Network cards of one VM.
pub const NICS_MAX: usize = 8;
/// MTU of a network card, in bytes: from the minimum of IPv6 to the size that switches with jumbo frames have in
/// common.
pub const NIC_MTU: core::ops::RangeInclusive<u32> = 1_280..=9_000;
/// Default MTU of a network card, in bytes: Ethernet's.
pub const NIC_MTU_DEFAULT: u32 = 1_500;
/// Numbers of VLANs; IEEE 802.1Q reserves 0 and 4095.
pub const VLANS: core::ops::RangeInclusive<u16> = 1..=4_094;
/// Ranges of VLANs in the trunk of one network card.
pub const TRUNK_RANGES_MAX: usize = 8;
/// Guest memory, in MiB.
pub const MEMORY_MIB: core::ops::RangeInclusive<u64> = 32..=1_048_576;
/// Virtual processors of one VM.
pub const VCPUS: core::ops::RangeInclusive<u32> = 1..=64;
/// Time after which the kernel drops all frames of a node's guests, in milliseconds, counted from the last moment at
/// which the daemon was known to be awake (safety rule 5). Several times the renewal interval, so that a busy host does
/// not silence its guests, and longer than an election, so that guests under a lease do not stop at each change of
/// leader.
pub const FENCE_MS: u64 = 2_250;
/// Maximum age of an answer from the log that lets a guest's frames pass, in milliseconds, counted from the question.
pub const ANSWER_MS: u64 = 1_250;
/// Time after the leader's last answer to a node, in milliseconds, after which no guest that needs a lease can act
/// there (safety rule 7): the answer may have been used at the end of [`ANSWER_MS`], which opens the fence for another
/// [`FENCE_MS`]; 250 ms allow for clocks that run at different rates.
pub const LEASE_MS: u64 = ANSWER_MS + FENCE_MS + 250;
/// Silence of a host that has just taken a VM over, in milliseconds, before the VM is started elsewhere. Its daemon may come
/// back and say that it did so in vain: then the previous owner goes on with the guest's memory.
pub const TAKEOVER_MS_MAX: u64 = 20_000;
/// Silence of a host, in milliseconds, before an operator may declare it lost: twice the time after which a suspended
/// host sends no more frames.
pub const LOST_AFTER_MS: u64 = 2 * (ANSWER_MS + FENCE_MS);

/// Maximum blackout that a user may ask for, in milliseconds.
pub const BLACKOUT_MS: core::ops::RangeInclusive<u32> = 10..=60_000;
/// Maximum delay of the output of a VM in lockstep that a user may ask for, in milliseconds.
pub const LATENCY_MS: core::ops::RangeInclusive<u32> = 1..=10_000;
/// Maximum part of its time for which a VM in lockstep may be held back by the link, as a user may ask for it, in
/// percent.
pub const HELD_BACK_PERCENT: core::ops::RangeInclusive<u8> = 1..=99;
/// Rate limit that a user may set for a move, in bytes per second. Below the minimum, a move of any size takes days;
/// the maximum is beyond any link.
pub const BANDWIDTH: core::ops::RangeInclusive<u64> = 100_000..=1_000_000_000_000;
/// Moves that copy at once from or to one node. Further ones wait: more at once would each take longer and slow every
/// guest down for all of that time.
pub const MOVES_PER_NODE_MAX: usize = 2;

/// Length of a reason, a cause or a sentence, in bytes. Longer ones are cut.
pub const TEXT_MAX: usize = 512;
/// Length of a fact that a node reports about itself, in bytes. Longer ones are cut.
pub const FACT_MAX: usize = 256;
/// Bridges a node reports. Further ones are left out.
pub const BRIDGES_MAX: usize = 256;
/// Facts a node reports under [`crate::node::Facts::extra`]. Further ones are left out.
pub const EXTRA_FACTS_MAX: usize = 16;

/// Users of a cluster.
pub const USERS_MAX: usize = 250;
/// Length of a certificate, in bytes.
pub const CERTIFICATE_MAX: usize = 1024;

/// Number of labels of a node, and of VMs, nodes or labels in each kind of placement wish.
pub const WISHES_MAX: usize = 8;
/// VMs that may stay on a node that is being drained.
pub const STAYING_MAX: usize = 64;
/// Longest time for which users can pause automatic restarts, in milliseconds: one day.
pub const HEALING_MS_MAX: u64 = 86_400_000;

/// Run time of a QEMU that ended by itself, in milliseconds, from which its start counts as successful.
pub const STEADY_RUN_MS: u64 = 60_000;
