//! A VM in lockstep, as the stories look at it.

use crate::{
    World,
    views::Vm,
    waiting::{SETTLE, until},
};

impl World {
    /// Has `web` protected, and waits until it is. Returns where it runs and where its copy is.
    ///
    /// # Panics
    /// If it does not come to that.
    #[track_caller]
    pub fn protects(&self, via: &str) -> (String, String) {
        let _ = self.pollux(via, &["vm", "protect", "web", "lockstep"]).code(0);
        let vm = self.vm(via, "web");
        let secondary = vm.secondary.as_ref().filter(|secondary| secondary.protects);
        (vm.on().to_owned(), secondary.expect("the command has waited for it").node.clone())
    }

    /// Has the copy of `web` compared with its guest.
    ///
    /// # Panics
    /// If it has none, or a page differs.
    #[track_caller]
    pub fn copy_is_right(&self, via: &str) {
        let compared: serde_json::Value = self.pollux(via, &["vm", "verify", "web"]).json();
        assert_eq!(compared["secondary"]["comparison"]["differed_bytes"], 0, "{compared}");
    }

    /// Waits until `web` runs and is protected by the second node `by`, without asking for that. Returns its owner.
    ///
    /// # Panics
    /// If it does not come to that.
    #[track_caller]
    pub fn is_protected_by(&self, via: &str, by: &str) -> String {
        until(&format!("{by} to protect web"), SETTLE, || {
            let vm: Vm = self.pollux(via, &["vm", "show", "web"]).try_json()?;
            let protects = vm.secondary.as_ref().is_some_and(|second| second.protects && second.node == by);
            if protects && vm.runtime == "running" { Ok(vm.on().to_owned()) } else { Err(format!("{vm:?}")) }
        })
    }

    /// The node of three that is neither of these.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    pub fn third(&self, owner: &str, secondary: &str) -> String {
        let third = self.nodes().into_iter().find(|node| *node != owner && *node != secondary);
        third.expect("three nodes").to_owned()
    }

    /// Waits until `web` runs on another node than `from`, and returns that.
    ///
    /// # Panics
    /// If it does not for long.
    #[track_caller]
    #[must_use]
    pub fn runs_elsewhere(&self, via: &str, from: &str) -> String {
        until("web to run elsewhere", SETTLE, || {
            let vm = self.vm(via, "web");
            match vm.node.as_deref().filter(|node| *node != from && vm.runtime == "running") {
                Some(node) => Ok(node.to_owned()),
                None => Err(format!("{vm:?}")),
            }
        })
    }

    /// Waits until the cluster has recorded that `web` outlived `from`, by `lockstep` or `restart`. Returns for how long it was out, in milliseconds.
    ///
    /// # Panics
    /// If it has not for long.
    #[track_caller]
    pub fn outlived(&self, via: &str, kind: &str, from: &str) -> u64 {
        until("the failover to be on record", SETTLE, || {
            let cluster: serde_json::Value = self.pollux(via, &["cluster", "status"]).try_json()?;
            let last = &cluster["failovers"][kind];
            let outage_ms = last["outage_ms"].as_u64().filter(|_| last["vm"] == "web" && last["from"] == from);
            outage_ms.ok_or_else(|| cluster["failovers"].to_string())
        })
    }

    /// Waits until `web` runs on `node`, with a second node or without one.
    ///
    /// # Panics
    /// If it does not for long.
    #[track_caller]
    pub fn runs_on(&self, node: &str) -> Vm {
        until("web to run there", SETTLE, || {
            let vm = self.vm(node, "web");
            if vm.node.as_deref() == Some(node) && vm.runtime == "running" { Ok(vm) } else { Err(format!("{vm:?}")) }
        })
    }
}
