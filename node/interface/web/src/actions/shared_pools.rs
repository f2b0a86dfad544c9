//! The actions that add a pool on Ceph or NFS.

use crate::{
    action_dialog::WebUiAction,
    form_field::{FormField, FormInputKind},
};

const REQUIRED_TEXT: FormInputKind = FormInputKind::Text { required: true };

pub(crate) fn add_nfs() -> WebUiAction {
    let url = FormField::new("URL", "path", " ", REQUIRED_TEXT)
        .hint("NFS 4.1 or 4.2, exported to all hosts with `sync`. If it squashes root, add `?uid=N&gid=N`.")
        .example("nfs://10.0.5.2/tank/vms");
    add("Add NFS pool", "Add a pool on NFS", "nas").with(url)
}

pub(crate) fn add_ceph() -> WebUiAction {
    let url = FormField::new("URL", "path", " ", REQUIRED_TEXT)
        .hint("The pool, and optionally a namespace after another slash. Every host needs `librbd1`.")
        .example("rbd://vms");
    let monitors = FormField::new("Monitors", "ceph.monitors", " --monitors ", REQUIRED_TEXT)
        .example("10.0.5.1,10.0.5.2,10.0.5.3");
    let user = FormField::new("User", "ceph.user", " --ceph-user ", REQUIRED_TEXT)
        .hint("It needs `profile rbd` on the monitors and on the pool.")
        .example("pollux");
    let key = FormField::new("Key", "ceph.key", " --keyring pollux.keyring", FormInputKind::Secret { required: true })
        .hint("As `ceph auth get-key` prints it.");
    add("Add Ceph pool", "Add a pool on Ceph", "ceph").with(url).with(monitors).with(user).with(key)
}

fn add(label: &'static str, title: &str, default_name: &str) -> WebUiAction {
    WebUiAction::new(label, title.into(), "POST /v1/pools".into(), "pool add".into())
        .about("Every host can run the VMs of a shared pool. Two hosts first test that the storage can fence a host.")
        .field("Name", "name", " ", FormInputKind::Name(default_name.into()))
        .for_admins()
}
