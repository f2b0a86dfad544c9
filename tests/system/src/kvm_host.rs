//! Runs a test under KVM: on this machine if it can, and otherwise again inside `deploy/kvm-host`.

use std::{env, fs, process::Command, thread};

use crate::{TestCluster, assert_succeeds, cluster::built_binary, guest_image, node_resource_counts};

/// Runs the calling test's `body` where KVM works.
///
/// # Panics
/// If the test fails.
pub fn under_kvm(body: impl FnOnce()) {
    if pollux_lab::has_kvm() {
        return body();
    }
    run_again_on_emulated_host(&[]);
}

/// Runs the calling test's `body` on a host with KVM and two NUMA nodes, each with one CPU and 2 GiB.
///
/// # Panics
/// If the test fails.
pub fn on_numa_host(body: impl FnOnce()) {
    if env::var_os("POLLUX_EMULATED_HOST").is_some() {
        return body();
    }
    run_again_on_emulated_host(&["--numa"]);
}

fn run_again_on_emulated_host(options: &[&str]) {
    let _built = guest_image::TestGuestBootFiles::build();
    let test = thread::current().name().expect("a test runs in a thread with its name").to_owned();
    let mut host = Command::new(guest_image::repository().join("deploy/kvm-host"));
    host.args(options).arg(env::current_exe().expect("a test knows its own path"));
    assert_succeeds(host.args(["--exact", &test, "--include-ignored", "--nocapture"]));
}

/// Runs `deploy/units/check`: the packaged unit under a real systemd, with a guest under KVM.
///
/// # Panics
/// If the check fails.
pub fn check_systemd_unit() {
    let _built = guest_image::TestGuestBootFiles::build();
    let deploy = guest_image::repository().join("deploy");
    let mut host = Command::new(deploy.join("kvm-host"));
    host.arg("--systemd").arg(deploy.join("units/check"));
    assert_succeeds(host.args(["pollux", "pollux-probe"].map(built_binary)));
}

impl TestCluster {
    /// The process of the only QEMU on a node.
    ///
    /// # Panics
    /// Unless there is exactly one.
    #[track_caller]
    #[must_use]
    pub fn qemu_pid(&self, node: &str) -> i32 {
        let qemus = node_resource_counts::qemu_pids(&self.host(node)).expect("its processes can be listed");
        let [qemu] = qemus[..] else { panic!("one QEMU on {node}, and not {qemus:?}") };
        qemu
    }

    /// One of KVM's statistics for the only guest on a node, such as `pages_2m`.
    ///
    /// # Panics
    /// If KVM does not run that guest, or debugfs is not mounted.
    #[track_caller]
    #[must_use]
    pub fn kvm_statistic(&self, node: &str, name: &str) -> u64 {
        let prefix = format!("{}-", self.qemu_pid(node));
        let mut vms = fs::read_dir("/sys/kernel/debug/kvm").expect("debugfs is mounted").flatten();
        let vm = vms.find(|vm| vm.file_name().to_string_lossy().starts_with(&prefix)).expect("KVM runs the guest");
        let value = fs::read_to_string(vm.path().join(name)).expect("KVM has this statistic");
        value.trim().parse().expect("it is a number")
    }
}
