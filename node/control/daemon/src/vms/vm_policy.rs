//! Converts a VM's protection, watchdog and priority between API and cluster state types.

use pollux_state::vm::{Priority, Protection, Watchdog};

/// Converts to the cluster state type.
pub(crate) fn protection_from_api(value: pollux_api::Protection) -> Protection {
    match value {
        pollux_api::Protection::None => Protection::None,
        pollux_api::Protection::Lockstep => Protection::Lockstep,
        pollux_api::Protection::Restart => Protection::Restart,
    }
}

/// Converts to the API type.
pub(crate) fn protection_to_api(value: Protection) -> pollux_api::Protection {
    match value {
        Protection::None => pollux_api::Protection::None,
        Protection::Lockstep => pollux_api::Protection::Lockstep,
        Protection::Restart => pollux_api::Protection::Restart,
    }
}

/// Converts to the cluster state type.
pub(crate) fn watchdog_from_api(value: pollux_api::Watchdog) -> Watchdog {
    match value {
        pollux_api::Watchdog::None => Watchdog::None,
        pollux_api::Watchdog::Restart => Watchdog::Restart,
    }
}

/// Converts to the API type.
pub(crate) fn watchdog_to_api(value: Watchdog) -> pollux_api::Watchdog {
    match value {
        Watchdog::None => pollux_api::Watchdog::None,
        Watchdog::Restart => pollux_api::Watchdog::Restart,
    }
}

/// Converts to the cluster state type.
pub(crate) fn priority_from_api(value: pollux_api::Priority) -> Priority {
    match value {
        pollux_api::Priority::High => Priority::High,
        pollux_api::Priority::Normal => Priority::Normal,
        pollux_api::Priority::Low => Priority::Low,
    }
}

/// Converts to the API type.
pub(crate) fn priority_to_api(value: Priority) -> pollux_api::Priority {
    match value {
        Priority::High => pollux_api::Priority::High,
        Priority::Normal => pollux_api::Priority::Normal,
        Priority::Low => pollux_api::Priority::Low,
    }
}
