//! Errors in single values of a scenario file.

use std::{net::Ipv4Addr, time::Duration};

use humantime::format_duration;
use pollux_state::chaos::FaultKind;

/// An invalid value. The message says what to write instead.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ValueError {
    #[error("write http:// and an IP address, such as http://192.0.2.20/health")]
    Url,
    #[error("write an IP address and a port, such as 192.0.2.20:5432")]
    Socket,
    #[error("write an IP address, such as 192.0.2.20")]
    Ip,
    #[error("write a free IPv4 address with its network's prefix, such as 192.0.2.30/24")]
    Cidr,
    #[error("write an address in the network of {0}/{1}")]
    Gateway(Ipv4Addr, u8),
    #[error("write lockstep or restart")]
    Protection,
    #[error("write the name of a bridge, such as br0")]
    Bridge,
    #[error("write the name of a VM, as `pollux vm list` has it")]
    VmName,
    #[error("write one of {}", kinds())]
    Kind,
    #[error(
        "write leader, a node such as n2, label:LABEL, owner:VM, second:VM, or for cut also n1:n2 (both ways) or n1>n2 (one way)"
    )]
    Target,
    #[error("`{}` takes {}", .0.name(), victims(*.0))]
    TargetMismatch(FaultKind),
    #[error("write a time such as 12s or 2m, from {} to {}", format_duration(*.min), format_duration(*.max))]
    Time { min: Duration, max: Duration },
    #[error("leave it out: `{}` is over at once", .0.name())]
    UnexpectedDuration(FaultKind),
    #[error("write pools or log")]
    Storage,
    #[error("leave it out: `{}` is no fault of disks", .0.name())]
    UnexpectedStorage(FaultKind),
    #[error("write it as after `pollux`: vm migrate web --to n2")]
    Command,
}

pub(super) fn kinds() -> String {
    FaultKind::ALL.map(FaultKind::name).join(", ")
}

fn victims(fault: FaultKind) -> &'static str {
    if fault == FaultKind::KillVm {
        "a VM"
    } else if fault == FaultKind::Cut {
        "a node or a cable"
    } else {
        "one node, not a cable"
    }
}
