//! The guard of a NIC, and the frames that it drops.

use pollux_api::{GuardDropView, GuardMode, NicGuardView};

use crate::units::age;

/// The word for a mode on the command line.
#[must_use]
pub const fn mode_name(mode: GuardMode) -> &'static str {
    match mode {
        GuardMode::On => "on",
        GuardMode::Count => "count",
        GuardMode::Off => "off",
    }
}

/// Continues the description of a NIC. Empty for the guard of a new one.
pub(crate) fn settings(NicGuardView { mode, allow, ips }: &NicGuardView) -> String {
    let ips = if ips.is_empty() { String::new() } else { format!(", IP {}", ips.join(" ")) };
    let allow = if allow.is_empty() { String::new() } else { format!(", allows {}", allow.join(" ")) };
    let mode = match mode {
        GuardMode::On => "",
        GuardMode::Count => ", guard only counts",
        GuardMode::Off => ", guard off",
    };
    format!("{ips}{allow}{mode}")
}

/// As in `NIC 52:54:00:12:34:56 drops DHCP replies (3 so far, the last 5s ago)`.
#[must_use]
pub fn describe_drop(GuardDropView { nic, dropped, what, frames, last, .. }: &GuardDropView, now: u64) -> String {
    let verb = if *dropped { "drops" } else { "would drop" };
    format!("NIC {nic} {verb} {what} ({frames} so far, the last {} ago)", age(now, *last))
}
