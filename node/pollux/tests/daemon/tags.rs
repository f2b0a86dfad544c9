//! Tags and notes, and actions on all VMs with a tag.

use serde_json::json;

use crate::harness::TestCluster;

#[test]
fn tags_select_vms_for_lists_and_actions() {
    let cluster = TestCluster::new(2);
    for (name, tags) in [("web", "Shop,prod"), ("db", "shop"), ("mail", "prod")] {
        cluster.run(&format!("vm create {name} --kernel /boot/vmlinuz --node n1 --tag {tags} --wait")).success();
    }
    assert_eq!(cluster.names("vm list --tag shop"), ["db", "web"]);
    assert_eq!(cluster.names("vm list --tag SHOP --tag prod"), ["web"]);

    cluster.run("vm migrate --tag prod --to n2").success();
    cluster.wait_json("vm list --node n2", |vms| vms.as_array().unwrap().len() == 2);
    cluster.run("vm stop --tag shop --force").success();
    let phases: Vec<_> = cluster.json("vm list").as_array().unwrap().iter().map(|vm| vm["phase"].clone()).collect();
    assert_eq!(phases, ["stopped", "running", "stopped"]);
    cluster.run("vm stop --tag shpo").failed(3, &["no VM has the tag shpo"]);

    cluster
        .pollux(&["vm", "set", "mail", "--add-tag", "eu", "--remove-tag", "prod", "--notes", "Ask Zoë.\nExt. 12"])
        .success();
    let mail = cluster.json("vm show mail");
    assert_eq!((&mail["tags"], &mail["notes"]), (&json!(["eu"]), &json!("Ask Zoë.\nExt. 12")));
    assert!(mail["next"].is_null(), "they need no restart: {mail}");
    cluster.pollux(&["vm", "set", "mail", "--add-tag", "two words"]).failed(2, &["two words", "a-z"]);
    cluster.pollux(&["vm", "set", "mail", "--notes", "\x1b[2J"]).failed(2, &["control characters"]);
}
