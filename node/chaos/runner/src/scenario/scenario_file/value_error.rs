//! Errors in single values of a scenario file.

use std::{net::Ipv4Addr, time::Duration};

use humantime::format_duration;
use pollux_state::chaos::FaultKind;

use crate::scenario::site_fault::SiteFault;

/// An invalid value. The message says what to write instead.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScenarioValueError {
    #[error("use http:// and an IP address, such as http://192.0.2.20/health")]
    Url,
    #[error("use an IP address and a port, such as 192.0.2.20:5432")]
    Socket,
    #[error("use an IP address, such as 192.0.2.20")]
    Ip,
    #[error("use a free IPv4 address with its prefix length, such as 192.0.2.30/24")]
    Cidr,
    #[error("use an address in the network of {0}/{1}")]
    Gateway(Ipv4Addr, u8),
    #[error("use lockstep or restart")]
    Protection,
    #[error("use the name of a bridge, such as br0")]
    Bridge,
    #[error("use a VM name from `pollux vm list`")]
    VmName,
    #[error("use one of {}", kinds())]
    Kind,
    #[error(
        "use leader, a node such as n2, label:LABEL, owner:VM, second:VM, or for cut also n1:n2 (both ways) or n1>n2 (one way)"
    )]
    Target,
    #[error("`{}` takes {}", .0, victims(*.1))]
    TargetMismatch(&'static str, FaultKind),
    #[error("use a duration such as 12s or 2m, from {} to {}", format_duration(*.min), format_duration(*.max))]
    Time { min: Duration, max: Duration },
    #[error("remove it: `{0}` has no duration")]
    UnexpectedDuration(&'static str),
    #[error("use pools or log")]
    Storage,
    #[error("remove it: `{0}` is not a storage fault")]
    UnexpectedStorage(&'static str),
    #[error("give the arguments of `pollux`, such as: vm migrate web --to n2")]
    Command,
}

pub(super) fn kinds() -> String {
    [&FaultKind::ALL.map(FaultKind::name)[..], &SiteFault::ALL.map(SiteFault::name)].concat().join(", ")
}

fn victims(fault: FaultKind) -> &'static str {
    if fault == FaultKind::KillVm {
        "a VM"
    } else if fault == FaultKind::Cut {
        "a node or a link"
    } else {
        "one node, not a link"
    }
}
