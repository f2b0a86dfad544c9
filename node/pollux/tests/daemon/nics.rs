//! The settings of NICs: what a change keeps, the guard, and the networks of limited users.

use serde_json::{Value, json};

use crate::{harness::TestCluster, users::DENIED};

const USAGE: i32 = 2;

impl TestCluster {
    /// The first NIC of a VM, as its next start will have it.
    fn nic_of(&self, vm: &str) -> Value {
        self.json(&format!("vm export {vm}"))["nic"][0].clone()
    }
}

fn site(nic: &str) -> String {
    format!("[vm.web]\nkernel = '/k'\nstart = false\nnic = [{{ bridge = 'br0', {nic} }}]\n")
}

#[test]
fn a_changed_nic_keeps_what_is_not_named() {
    let cluster = TestCluster::new(1);
    let options = "vlan=20,trunk=30-39,mtu=9000,model=e1000e,guard=off,allow=router,ip=192.0.2.1";
    cluster.run(&format!("vm create web --kernel /k --no-start --nic br0,{options}")).success();
    let before = cluster.nic_of("web");
    assert_eq!((&before["vlan"], &before["allow"], &before["guard"]), (&json!(20), &json!(["router"]), &json!("off")));

    assert_eq!(cluster.steps(&site("mtu = 9000"), "--merge").len(), 0);
    cluster.run("vm set web --nic br0 --nic br0").success();
    assert_eq!(cluster.nic_of("web"), before);
    assert_eq!(cluster.json("vm show web")["nics"][1]["vlan"], Value::Null);

    cluster.run("vm set web --nic br0,vlan=none,trunk=none,model=virtio,guard=on,allow=none,ip=none").success();
    assert_eq!(cluster.nic_of("web"), json!({ "bridge": "br0", "mac": before["mac"], "mtu": 9000 }));
}

#[test]
fn a_site_file_converges_on_its_guards() {
    let cluster = TestCluster::new(1);
    cluster.run("vm create web --kernel /k --no-start --nic br0,vlan=20,guard=count,ip=192.0.2.1").success();
    for (declared, guard) in [
        ("", json!({ "mode": "count", "allow": [], "ips": ["192.0.2.1"] })),
        (
            "guard = 'on', allow = ['stp', 'router'], ips = ['2001:DB8::1/128', '192.0.2.2']",
            json!({ "mode": "on", "allow": ["router", "stp"], "ips": ["192.0.2.2", "2001:db8::1"] }),
        ),
        ("ips = []", json!({ "mode": "on", "allow": [], "ips": [] })),
    ] {
        cluster.apply(&site(declared), "").success();
        let nic = &cluster.json("vm show web")["nics"][0];
        assert_eq!((&nic["guard"], &nic["vlan"]), (&guard, &json!(20)), "{declared}");
        assert_eq!(cluster.steps(&site(declared), "").len(), 0, "{declared}");
    }
}

#[test]
fn guards_are_on_by_default_and_undecided_ones_are_a_problem() {
    let cluster = TestCluster::new(1);
    cluster.run("vm create web --kernel /k --nic br0 --wait").success();
    cluster.run("vm create old --kernel /k --nic br0,guard=count --no-start").success();
    let undecided = || {
        let status: Value = cluster.run("cluster status -o json").json();
        let problems = status["problems"].as_array().unwrap().iter();
        problems
            .filter(|problem| problem["code"] == "guard_undecided")
            .map(|problem| problem["subjects"]["vms"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(undecided(), [json!(["old"])]);
    assert_eq!(cluster.json("guard decide on")["undecided"], json!([]));
    assert_eq!(undecided().len(), 0);

    cluster.run("vm nic set web br0 --allow dhcp-server,router --ip 192.0.2.5").success();
    let web = cluster.json("vm nic set web br0 --allow stp --deny router");
    assert_eq!(web["nics"][0]["guard"], json!({ "mode": "on", "allow": ["dhcp-server", "stp"], "ips": ["192.0.2.5"] }));
    assert_eq!(web["pending"], Value::Null);

    assert_eq!(
        cluster.json("guard reserve br0,vlan=20 192.0.2.1 192.0.2.16/28")["reserved"][0]["network"],
        "br0,vlan=20"
    );
    let released = cluster.json("guard release br0,vlan=20 192.0.2.1");
    assert_eq!(released["reserved"], json!([{ "network": "br0,vlan=20", "ips": ["192.0.2.16/28"] }]));

    for (command, message) in [
        ("vm nic set web br0 --allow dhcp", "give dhcp-server"),
        ("vm nic set web br0 --ip 192.0.2.5/24", "give 192.0.2.5 for that address"),
        ("vm nic set web br0 --remove-ip 192.0.2.6", "does not have 192.0.2.6"),
        ("vm nic add web br0,allow=mac=1", "mac=ADDRESS"),
        ("guard reserve br0,vlan=0 192.0.2.1", "BRIDGE,vlan=ID"),
        ("guard reserve bro 192.0.2.1", "no host has reported a bridge bro"),
        ("guard reserve a/b 192.0.2.1", "bridge name"),
        ("guard release br0 192.0.2.16/28", "is not reserved"),
    ] {
        cluster.run(command).failed(USAGE, &[message]);
    }
}

#[test]
fn copies_get_only_the_exceptions_that_their_user_may_give() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("gw", "--tag shop --nic br0,allow=router,ip=192.0.2.1");
    cluster.run("backup create gw").success();
    let ann = cluster.add_user("ann", "admin --tag shop --net br0");

    cluster.run("vm clone gw clone").success();
    cluster.run("backup restore gw --as restored --new-identity").success();
    ann.run("vm clone gw her-clone").success();
    ann.run("backup restore gw --as her-restored --new-identity").success();
    for (vm, allow) in
        [("clone", &["router"][..]), ("restored", &["router"]), ("her-clone", &[]), ("her-restored", &[])]
    {
        let guard = &cluster.json(&format!("vm show {vm}"))["nics"][0]["guard"];
        assert_eq!(*guard, json!({ "mode": "on", "allow": allow, "ips": [] }), "{vm}");
    }

    ann.run("vm nic set her-clone br0 --allow router").failed(DENIED, &["without limits", "allow router"]);
    ann.run("guard decide off").failed(DENIED, &["limited"]);
    ann.run("vm set gw --nic br0,mtu=1400").success();
}

#[test]
fn a_role_for_a_tag_needs_a_choice_of_networks() {
    let cluster = TestCluster::new(1);
    cluster.run("user add root --role admin").success();
    cluster.run("user add bob --role viewer --tag shop").success();
    cluster.run("user add eve --role operator").success();
    for command in [
        "user add ann --role operator --tag shop",
        "sso grant shop-team --role admin --tag shop",
        "user set bob --role operator",
        "user set eve --tag shop",
    ] {
        cluster.run(command).failed(USAGE, &["--net", "--all-networks"]);
    }

    assert_eq!(cluster.json("user set bob --role operator --net br0,vlan=20")["networks"], json!(["br0,vlan=20"]));
    cluster.run("user add ann --role operator --tag shop --all-networks").success();
    cluster.run("user set eve --tag shop --all-networks").success();
    cluster.run("user set eve --role admin").success();
}

#[test]
fn a_team_cannot_declare_the_address_that_another_teams_guest_uses() {
    let cluster = TestCluster::new(1);
    cluster.set_fakes(|fakes| fakes.addresses.insert("payroll".into(), vec![[192, 0, 2, 10].into()]));
    cluster.run("vm create payroll --kernel /boot/vmlinuz --nic br0 --wait").success();
    cluster.run("vm create web --kernel /boot/vmlinuz --nic br0 --tag shop --no-start").success();
    let ann = cluster.add_user("ann", "admin --tag shop --all-networks");

    for words in
        ["vm nic set web br0 --ip 192.0.2.10", "vm nic add web br0,ip=192.0.2.10", "vm set web --nic br0,ip=192.0.2.10"]
    {
        let refused = ann.run(words).failed(DENIED, &["another team uses 192.0.2.10"]);
        assert!(!refused.err.contains("payroll"), "{refused:?}");
    }
    ann.run("vm nic set web br0 --ip 192.0.2.11").success();
    ann.run("vm nic add web br0,vlan=20,ip=192.0.2.10").success();
}
