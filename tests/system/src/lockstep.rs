//! Test helpers for lockstep VMs.

use crate::{SETTLE, TestCluster, Vm, wait_for};

impl TestCluster {
    /// Enables lockstep for `web` and waits for it. Returns the primary and the secondary.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn enable_lockstep(&self, via: &str) -> (String, String) {
        let _ = self.run(via, "vm protect web lockstep").code(0);
        let vm = self.vm(via, "web");
        let secondary = vm.secondary.as_ref().filter(|secondary| secondary.protects);
        (vm.owner().to_owned(), secondary.expect("the command has waited for it").node.clone())
    }

    /// Has the copy of `web` compared with its guest.
    ///
    /// # Panics
    /// If it has none, or a page differs.
    #[track_caller]
    pub fn verify_secondary(&self, via: &str) {
        let compared: serde_json::Value = self.run(via, "vm verify web").json();
        assert_eq!(compared["secondary"]["comparison"]["differed_bytes"], 0, "{compared}");
    }

    /// Waits until `web` is running with `by` as its secondary, without requesting that. Returns its owner.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_protected_by(&self, via: &str, by: &str) -> String {
        wait_for(&format!("{by} to protect web"), SETTLE, || {
            let vm: Vm = self.run(via, "vm show web").try_json()?;
            let protects = vm.secondary.as_ref().is_some_and(|second| second.protects && second.node == by);
            if protects && vm.runtime == "running" { Ok(vm.owner().to_owned()) } else { Err(format!("{vm:?}")) }
        })
    }

    /// The node of three that is neither of these.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    pub fn third_node(&self, owner: &str, secondary: &str) -> String {
        let third = self.nodes().into_iter().find(|node| *node != owner && *node != secondary);
        third.expect("three nodes").to_owned()
    }

    /// Waits until `web` runs on a node other than `from`, and returns that node.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    #[must_use]
    pub fn wait_running_elsewhere(&self, via: &str, from: &str) -> String {
        let runs_elsewhere = |vm: &Vm| vm.node.as_deref().is_some_and(|node| node != from) && vm.runtime == "running";
        self.wait_vm(via, "web to run elsewhere", runs_elsewhere).owner().to_owned()
    }

    /// Waits until a `lockstep` or `restart` failover of `web` away from `from` is recorded. Returns the outage in
    /// milliseconds.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_failover(&self, via: &str, kind: &str, from: &str) -> u64 {
        wait_for("the failover to be on record", SETTLE, || {
            let cluster: serde_json::Value = self.run(via, "cluster status").try_json()?;
            let last = &cluster["failovers"][kind];
            let outage_ms = last["outage_ms"].as_u64().filter(|_| last["vm"] == "web" && last["from"] == from);
            outage_ms.ok_or_else(|| cluster["failovers"].to_string())
        })
    }

    /// Waits until `web` runs on `node`, with or without a secondary.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_running_on(&self, node: &str) -> Vm {
        self.wait_vm(node, "web to run there", |vm| vm.node.as_deref() == Some(node) && vm.runtime == "running")
    }
}
