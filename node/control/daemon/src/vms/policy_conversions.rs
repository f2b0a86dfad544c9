//! Converts a VM's protection, watchdog and priority between API and cluster state types.

use pollux_state::vm::{GuestWatchdogAction, Protection, VmPlacementPriority};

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
pub(crate) fn watchdog_from_api(value: pollux_api::Watchdog) -> GuestWatchdogAction {
    match value {
        pollux_api::Watchdog::None => GuestWatchdogAction::None,
        pollux_api::Watchdog::Restart => GuestWatchdogAction::Restart,
    }
}

/// Converts to the API type.
pub(crate) fn watchdog_to_api(value: GuestWatchdogAction) -> pollux_api::Watchdog {
    match value {
        GuestWatchdogAction::None => pollux_api::Watchdog::None,
        GuestWatchdogAction::Restart => pollux_api::Watchdog::Restart,
    }
}

/// Converts to the cluster state type.
pub(crate) fn priority_from_api(value: pollux_api::Priority) -> VmPlacementPriority {
    match value {
        pollux_api::Priority::High => VmPlacementPriority::High,
        pollux_api::Priority::Normal => VmPlacementPriority::Normal,
        pollux_api::Priority::Low => VmPlacementPriority::Low,
    }
}

/// Converts to the API type.
pub(crate) fn priority_to_api(value: VmPlacementPriority) -> pollux_api::Priority {
    match value {
        VmPlacementPriority::High => pollux_api::Priority::High,
        VmPlacementPriority::Normal => pollux_api::Priority::Normal,
        VmPlacementPriority::Low => pollux_api::Priority::Low,
    }
}
