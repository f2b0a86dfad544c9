//! The settings of guards: who may change them, when they apply, and what an upgrade makes of them.

use proptest::prelude::*;

use super::{
    access::scope,
    teams::{tagged_vm, with_teams},
    *,
};
use crate::{
    annotations::Annotations,
    feature_level::GUARDS_SINCE,
    ip_claims::ReservedIp,
    limits::GUARD_ADDRESSES_MAX,
    nic_guard::{Allowance, GuardMode, NicGuardChange, format_ip, parse_ip},
};

/// Adds these allowances and addresses.
pub(super) fn change_guard(vm: VmId, mac: MacAddr, additions: &[&str]) -> Command {
    let change = NicGuardChange {
        allow: additions.iter().filter_map(|text| text.parse().ok()).collect(),
        add_ips: additions.iter().filter_map(|text| parse_ip(text).ok()).collect(),
        ..NicGuardChange::default()
    };
    VmCommand::ChangeNicGuard { vm, mac, change: Box::new(change) }.into()
}

pub(super) fn reserve(vlan: Option<u16>, ip: &str) -> Command {
    let reserved = ReservedIp { bridge: "lan0".into(), vlan, ip: parse_ip(ip).unwrap() };
    Command::ReserveIps { reserve: [reserved].into(), release: [].into() }
}

fn add_to_web(additions: &[&str]) -> Command {
    change_guard(WEB, spec("web").nics[0].mac, additions)
}

fn change_web_guard(change: NicGuardChange) -> Command {
    VmCommand::ChangeNicGuard { vm: WEB, mac: spec("web").nics[0].mac, change: Box::new(change) }.into()
}

/// Changes the only NIC of `web`, as `vm set` does.
fn change_web_nic(cluster: &ClusterStateFixture, change: impl FnOnce(&mut Nic)) -> Command {
    let mut nics = cluster.web().spec.nics.clone();
    change(&mut nics[0]);
    change_web(VmSpecChange { nics: Some(nics), ..VmSpecChange::default() })
}

fn guards(vm: &Vm) -> Vec<String> {
    [&vm.spec].into_iter().chain(vm.next_spec.as_deref()).map(|spec| spec.nics[0].guard.to_string()).collect()
}

#[test]
fn a_guard_changes_at_once_unless_its_nic_moves() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N1, change_web_nic(&cluster, |nic| nic.guard.mode = GuardMode::On));
    assert_eq!(guards(cluster.web()), ["on"]);

    let moved = change_web_nic(&cluster, |nic| {
        nic.vlan = Some(30);
        nic.guard.allow.insert(Allowance::DhcpServer);
    });
    cluster.accept(N1, moved);
    assert_eq!(guards(cluster.web()), ["on", "on, allows dhcp-server"]);

    cluster.accept(N1, add_to_web(&["router"]));
    assert_eq!(guards(cluster.web()), ["on, allows router", "on, allows dhcp-server router"]);
}

#[test]
fn a_guard_refuses_unknown_and_too_many_entries() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let deny = NicGuardChange { deny: [Allowance::Router].into(), ..NicGuardChange::default() };
    assert!(cluster.refuse(N1, change_web_guard(deny)).to_string().contains("does not have router"));

    for last in 0..GUARD_ADDRESSES_MAX {
        cluster.accept(N1, add_to_web(&[&format!("192.0.2.{last}")]));
    }
    assert!(cluster.refuse(N1, add_to_web(&["mac=02:00:00:00:00:01"])).to_string().contains("at most 32"));
}

#[test]
fn a_limited_user_cannot_weaken_a_guard() {
    let mut cluster = with_teams();
    cluster.propose_as("shop", tagged_vm("web", &[], Some(20), "")).unwrap();
    cluster.propose_as("hr", tagged_vm("db", &[], Some(20), "")).unwrap();
    cluster.propose_as("hr", change_guard(VmId(2), spec("db").nics[0].mac, &["192.0.2.7"])).unwrap();
    cluster.accept(N1, reserve(Some(20), "192.0.2.0/30"));
    cluster.accept(N1, reserve(Some(21), "192.0.2.9"));
    let host = cluster.state.nodes[&N1].address.ip().to_string();

    let mut weakenings = Vec::from(
        ["any-mac", "dhcp-server", "192.0.2.64/26", "192.0.2.7", "192.0.2.1", &host].map(|text| add_to_web(&[text])),
    );
    for mode in [GuardMode::Count, GuardMode::Off] {
        weakenings.push(change_web_guard(NicGuardChange { mode: Some(mode), ..NicGuardChange::default() }));
        weakenings.push(change_web_nic(&cluster, |nic| nic.guard.mode = mode));
    }
    for command in weakenings {
        let refused = cluster.propose_as("shop", command.clone());
        assert!(matches!(refused, Err(Refusal::Forbidden(_))), "{command:?}: {refused:?}");
        cluster.clone().accept(N1, command);
    }

    // An exception and an address that are fine in one VLAN do not come along to another.
    let to_vlan_21 = |cluster: &ClusterStateFixture| change_web_nic(cluster, |nic| nic.vlan = Some(21));
    let mut with_exception = cluster.clone();
    with_exception.accept(N1, add_to_web(&["dhcp-server"]));
    with_exception.propose_as("shop", add_to_web(&["192.0.2.8"])).unwrap();
    assert!(with_exception.propose_as("shop", to_vlan_21(&with_exception)).is_err());
    cluster.propose_as("shop", add_to_web(&["192.0.2.9"])).unwrap();
    assert!(cluster.propose_as("shop", to_vlan_21(&cluster)).is_err());
}

#[test]
fn an_address_is_taken_before_its_nic_has_come_to_the_network() {
    let mut cluster = with_teams();
    cluster.propose_as("shop", tagged_vm("web", &[], Some(21), "")).unwrap();
    cluster.propose_as("hr", tagged_vm("db", &[], Some(20), "")).unwrap();
    cluster.accept(N1, add_to_web(&["192.0.2.7"]));
    cluster.accept(N1, VmCommand::SetDesired { vm: WEB, desired: DesiredVmState::Running, home: None });
    cluster.accept(N1, claim(0, cluster.state.nodes[&N1].incarnation));
    let add_to_db = || change_guard(VmId(2), spec("db").nics[0].mac, &["192.0.2.7"]);
    cluster.clone().propose_as("hr", add_to_db()).unwrap();

    cluster.accept(N1, change_web_nic(&cluster, |nic| nic.vlan = Some(20)));
    assert_eq!(cluster.web().spec.nics[0].vlan, Some(21));
    assert!(matches!(cluster.propose_as("hr", add_to_db()), Err(Refusal::Forbidden(_))));
}

#[test]
fn an_upgrade_guards_the_vms_of_teams_and_leaves_the_others_to_an_admin() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.restart_all_at(GUARDS_SINCE - 1);
    for (name, role, key) in [("web", AccessRole::Operator, 1), ("db", AccessRole::Viewer, 2)] {
        let scope = Some(scope(&[name], &[]).into());
        cluster.accept(N1, AccessCommand::AddUser { name: name.into(), role, key: [key; 32], scope });
        let annotations = Annotations { tags: [name.into()].into(), ..Annotations::default() }.boxed();
        let spec = VmSpec { annotations, ..spec(name) };
        cluster.accept(N1, Command::CreateVm { spec, home: N1, desired: DesiredVmState::Running });
    }
    let decide = Command::DecideGuards { mode: GuardMode::Off };
    let guarded_vm = tagged_vm("new", &[], None, "");
    for command in [add_to_web(&["router"]), reserve(None, "192.0.2.1"), decide.clone(), guarded_vm] {
        assert_eq!(cluster.refuse(N1, command), Refusal::LevelTooLow { needed: 9, cluster: 8 });
    }
    let all = |cluster: &ClusterStateFixture| Vec::from_iter(cluster.state.vms.values().flat_map(guards));

    cluster.restart_all_at(GUARDS_SINCE);
    assert_eq!(all(&cluster), ["on", "count"]);
    let since = cluster.state.guards_count_since.unwrap();
    let minutes_left = |minutes: u64| Some(cluster.state.first_count_ms_left(since + minutes * 60_000)? / 60_000);
    assert_eq!([0, 59, 61].map(minutes_left), [Some(60), Some(1), None]);

    cluster.accept(N1, decide);
    assert_eq!(all(&cluster), ["on", "off"]);
    assert_eq!(cluster.state.first_count_ms_left(since), None);
}

#[test]
fn only_a_change_of_addresses_changes_the_claims() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    for (command, changes) in
        [(add_to_web(&["router"]), false), (add_to_web(&["192.0.2.5"]), true), (reserve(None, "192.0.2.1"), true)]
    {
        let before = cluster.state.baseline();
        cluster.accept(N1, command);
        assert_eq!(cluster.state.ip_claims_changed_since(&before), changes);
    }
}

#[test]
fn an_address_with_its_subnets_prefix_is_refused() {
    assert!(parse_ip("192.0.2.5/24").unwrap_err().1.contains("give 192.0.2.5 for that address, or 192.0.2.0/24"));
    for wrong in ["", "0.0.0.0/0", "::", "224.0.0.1", "192.0.2.0/33", "gateway"] {
        assert!(parse_ip(wrong).is_err(), "{wrong}");
    }
}

proptest! {
    #[test]
    fn parsed_settings_are_printed_so_that_they_parse_again(
        text in r"(mac=)?([0-9a-fA-F]{2}[:-]){5}[0-9a-f]{2}|(\d{1,3}\.){3}0(/\d\d?)?|2001:db8::\d?(/\d{1,3})?|.{0,80}",
    ) {
        if let Ok(allowance) = text.parse::<Allowance>() {
            prop_assert_eq!(allowance.to_string().parse(), Ok(allowance));
        }
        if let Ok(ip) = parse_ip(&text) {
            prop_assert_eq!(parse_ip(&format_ip(ip)), Ok(ip));
        }
    }
}
