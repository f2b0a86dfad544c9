//! Explains the frames that guards have dropped, each with the command that allows them.

use std::cmp::Reverse;

use pollux_api::{GuardDropKind, GuardDropView, Problem, ProblemCode};
use pollux_guard::{IpUse, Malformation, Violation};
use pollux_net::ViolationRecord;
use pollux_state::{
    UnixMs,
    id::{MacAddr, VmId},
    whole_ms,
};

use crate::services::LocalGuestService;

/// The number of entries for one VM. Whatever guests send, the status of 256 of them must fit into one message.
const DROPS_MAX: usize = 6;

/// The latest findings of the guards of a guest that runs on this node.
pub(crate) fn of_local_guest(service: &LocalGuestService, vm: VmId) -> Vec<GuardDropView> {
    let mut records = service.local.vms().map(|vms| vms.guard_violations(vm)).unwrap_or_default();
    records.sort_by_key(|(_, record)| Reverse(record.last));

    let state = service.cluster.applied();
    let Some(vm) = state.vms.get(&vm) else { return Vec::new() };
    let now = service.cluster.wall.now();
    records.iter().take(DROPS_MAX).map(|(nic, record)| view(&vm.spec.name, *nic, record, now)).collect()
}

/// The drops as problems of their VM. They are none of the cluster: its guard is doing its job.
pub(crate) fn problems(drops: &[GuardDropView]) -> impl Iterator<Item = Problem> {
    drops.iter().map(|drop| {
        let GuardDropView { vm, nic, frames, what, todo, .. } = drop;
        let verb = if drop.dropped { "drops" } else { "would drop" };
        let what = format!("the guard of NIC {nic} of VM {vm} {verb} {what} ({frames} so far)");
        Problem::new(ProblemCode::VmFramesDropped, what, todo).vms([vm])
    })
}

fn view(vm: &str, nic: MacAddr, record: &ViolationRecord, now: UnixMs) -> GuardDropView {
    let (kind, what, todo) = explain(record.violation, &format!("pollux vm nic set {vm} {nic}"));
    GuardDropView {
        vm: vm.to_owned(),
        nic: nic.to_string(),
        kind,
        dropped: record.is_dropped,
        frames: record.frames,
        last: now.saturating_sub(whole_ms(record.last.elapsed())),
        what,
        todo,
    }
}

/// The kind of a violation, its description and its remedy. `set` is the command that changes the NIC's guard.
fn explain(violation: Violation, set: &str) -> (GuardDropKind, String, String) {
    let allow =
        |purpose: &str, allowance: &str| format!("if the guest is meant to {purpose}: `{set} --allow {allowance}`");
    let permit = |IpUse { address, is_announced, .. }: IpUse, condition: &str, option: &str| {
        let forwarding = if is_announced { "" } else { "; if it forwards such packets: `--allow router`" };
        format!("if {condition}: `{set} {option}{address}`{forwarding}")
    };

    match violation {
        Violation::Mac(mac) => (
            GuardDropKind::Mac,
            format!("frames from the MAC address {mac}"),
            allow("use it", &format!("mac={mac}")) + "; for containers or nested VMs: `--allow any-mac`",
        ),
        Violation::DhcpServer => {
            (GuardDropKind::DhcpServer, "DHCP replies".into(), allow("serve or relay DHCP", "dhcp-server"))
        }
        Violation::Router => {
            (GuardDropKind::Router, "router advertisements and redirects".into(), allow("route", "router"))
        }
        Violation::Tag(vlan) => {
            (GuardDropKind::Tag, format!("frames with a tag of VLAN {vlan}"), allow("choose its VLANs", "tags"))
        }
        Violation::Stp => {
            (GuardDropKind::Stp, "spanning tree frames".into(), allow("take part in the spanning tree", "stp"))
        }
        Violation::ForeignIp(used) => (
            GuardDropKind::ForeignIp,
            format!("frames from {}, which is reserved, a host's or another NIC's", used.address),
            permit(used, "the guest shares that address", "--allow ip="),
        ),
        Violation::UndeclaredIp(used) => (
            GuardDropKind::UndeclaredIp,
            format!("frames from {}, which the NIC does not declare", used.address),
            permit(used, "that address is the guest's", "--ip "),
        ),
        Violation::Malformed(malformation) => {
            let what = match malformation {
                Malformation::Header => "frames with an invalid or incomplete header",
                Malformation::Nesting => "frames with too many nested headers",
                Malformation::FragmentedDiscovery => "fragments of IPv6 neighbour discovery",
                Malformation::Offload => "frames whose offloads would rewrite their headers",
            };
            (GuardDropKind::Malformed, what.into(), format!("if the guest must send them: `{set} --guard off`"))
        }
    }
}
