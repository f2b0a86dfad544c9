//! Actions on a host.

use pollux_api::NodeView;

use crate::{
    action_dialog::WebUiAction,
    form_field::{FormField, FormInputKind},
};

/// Drain or undrain.
pub(crate) fn drain(NodeView { name, drain, .. }: &NodeView) -> WebUiAction {
    let verb = |label, verb| {
        let request = format!("POST /v1/nodes/{name}/{verb}");
        WebUiAction::new(label, format!("{label} {name}"), request, format!("node {verb} {name}")).for_admins()
    };
    if drain.is_some() {
        return verb("Undrain", "undrain").about("It accepts VMs again. None migrates back automatically.");
    }
    verb("Drain", "drain")
        .about("For maintenance: its VMs live-migrate to other hosts, and it accepts no new ones.")
        .field("Reason, shown to other users", "reason", " --reason ", FormInputKind::Text { required: false })
}

/// On one of these hosts.
pub(crate) fn add_pool(hosts: &[&NodeView]) -> WebUiAction {
    let path = "An existing empty directory, or a whole block device. On XFS and btrfs snapshots are instant.";
    WebUiAction::new("Add pool", "Add a pool".into(), "POST /v1/pools".into(), "pool add".into())
        .about("A pool stores VM disks. With pools on two or more hosts, each new disk gets two replicas.")
        .field("Host", "node", " ", FormInputKind::names(None, hosts.iter().map(|node| &node.name)))
        .field("Name", "name", ":", FormInputKind::Name("main".into()))
        .with(
            FormField::new("Path on that host", "path", " ", FormInputKind::Text { required: true })
                .hint(path)
                .example("/srv/pollux"),
        )
        .for_admins()
}
