//! Safeguards that a test can disable in a real daemon, to check that the resulting damage is detected: negative
//! controls with real guests.
//!
//! The environment variable `POLLUX_WITHOUT` names one, such as `held-output`.

use pollux_state::ApplySafetyChecks;

/// A safety mechanism that tests can disable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisableableSafeguard {
    /// The kernel fence, which drops the frames of a stalled daemon (safety rule 5).
    Fence,
    /// Leases, without which a partitioned host keeps running its guests (safety rule 6).
    Leases,
    /// The output that waits until the secondary has the guest's state (safety rule 9).
    HeldOutput,
    /// The undoing of writes after the last epoch of a guest that was taken over (safety rule 13).
    Undoing,
    /// The log's generation check (safety rule 1), without which a [replayed proposal](crate::replayed_proposals) takes
    /// effect.
    Generations,
    /// The count of a pool's failures, without which a guest continues on a replica that has lost writes (safety rule
    /// 12).
    PoolFailureCount,
    /// The fence of shared storage, without which the late writes of a former gateway land (safety rule 39).
    StorageFence,
    /// The guard that a port has from its start. Without it, a port gets its guard only when that changes (safety rule
    /// 40).
    GuardBeforeGate,
}

impl DisableableSafeguard {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::Fence,
        Self::Leases,
        Self::HeldOutput,
        Self::Undoing,
        Self::Generations,
        Self::PoolFailureCount,
        Self::StorageFence,
        Self::GuardBeforeGate,
    ];

    /// Its name in the environment variable.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Fence => "fence",
            Self::Leases => "leases",
            Self::HeldOutput => "held-output",
            Self::Undoing => "undoing",
            Self::Generations => "generations",
            Self::PoolFailureCount => "pool-failure-count",
            Self::StorageFence => "storage-fence",
            Self::GuardBeforeGate => "guard-before-gate",
        }
    }
}

/// The rules of the log.
#[must_use]
pub fn rules() -> ApplySafetyChecks {
    #[cfg(feature = "for-tests")]
    if is_off(DisableableSafeguard::Generations) {
        return ApplySafetyChecks::without_generation_check();
    }
    ApplySafetyChecks::default()
}

/// True if a test has switched it off.
#[cfg(feature = "for-tests")]
#[must_use]
pub fn is_off(safeguard: DisableableSafeguard) -> bool {
    use std::{env, sync::LazyLock};

    /// Read once, for the daemon's lifetime.
    static WITHOUT: LazyLock<Option<String>> = LazyLock::new(|| {
        let name = env::var("POLLUX_WITHOUT").ok()?;
        let is_known = DisableableSafeguard::ALL.iter().any(|safeguard| safeguard.name() == name);
        tracing::error!(name, is_known, "a test has disabled a safeguard: guests and data are NOT safe");
        Some(name)
    });

    WITHOUT.as_deref() == Some(safeguard.name())
}

/// Always false in this build.
#[cfg(not(feature = "for-tests"))]
#[must_use]
pub const fn is_off(_: DisableableSafeguard) -> bool {
    false
}
