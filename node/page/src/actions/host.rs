//! Actions on a host.

use pollux_api::NodeView;

use crate::action::{Action, Input};

/// A drain, or the end of one.
pub(crate) fn drain(NodeView { name, drain, .. }: &NodeView) -> Action {
    let verb = |label, verb| {
        let request = format!("POST /v1/nodes/{name}/{verb}");
        Action::new(label, format!("{label} {name}"), request, format!("node {verb} {name}")).for_admins()
    };
    if drain.is_some() {
        return verb("Undrain", "undrain").about("It takes VMs again. None moves back by itself.");
    }
    verb("Drain", "drain")
        .about("For maintenance: its VMs move to other hosts while they run, and it takes no new ones.")
        .field("Reason, for the others", "reason", " --reason ", Input::Text { required: false })
}

/// On one of these hosts.
pub(crate) fn add_pool(hosts: &[&NodeView]) -> Action {
    let path =
        "An empty directory that you have made there, or a whole block device. On XFS and btrfs snapshots are instant.";
    Action::new("Add pool", "Add a pool".into(), "POST /v1/pools".into(), "pool add".into())
        .about("A pool keeps disks of VMs. With pools on two hosts or more, each new disk gets two replicas.")
        .field("Host", "node", " ", Input::names(None, hosts.iter().map(|node| &node.name)))
        .field("Name", "name", ":", Input::Name("main".into()))
        .explained("Path on that host", path, "path", " ", Input::Text { required: true })
        .for_admins()
}
