//! The guest that is protected, with a disk of which every node has a replica.

use anyhow::Result;
use pollux_lab::Host;

use crate::{
    stage::Stage,
    vm::{self, DISK, NAME, place},
};

/// One guest on one stage.
pub(crate) struct Vm<'a> {
    stage: &'a Stage,
}

impl<'a> Vm<'a> {
    /// Boots it on the stage's first node.
    pub(crate) fn start(stage: &'a Stage) -> Result<Self> {
        Self::of(stage, vm::MEMORY_MIB)
    }

    /// The same with this much memory.
    pub(crate) fn of(stage: &'a Stage, memory_mib: u32) -> Result<Self> {
        vm::make_pools(stage, stage.nodes())?;
        let places = stage.nodes().map(|node| place(node.name()));
        let mut words = vec!["volume", "create", DISK, "--size", "64M"];
        words.extend(places.iter().flat_map(|place| ["--pool", place]));
        stage.pollux(&words)?;
        vm::start(stage, memory_mib)?;
        stage.booted()?;
        Ok(Self { stage })
    }

    /// Gives it a second node and waits for that, or takes it away.
    pub(crate) fn protect(&self, lockstep: bool) -> Result<()> {
        let kind = if lockstep { "lockstep" } else { "none" };
        self.stage.pollux(&["vm", "protect", NAME, kind]).map(drop)
    }

    /// The same, asked of another node; where it runs and where its copy is.
    pub(crate) fn protected(&self, via: &Host) -> Result<(String, String)> {
        let program = self.stage.programs.pollux.to_string_lossy();
        let told = Stage::on(via, &[&*program, "vm", "protect", NAME, "lockstep", "-o", "json"])?;
        let vm: serde_json::Value = serde_json::from_str(&told)?;
        let word = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        Ok((word(&vm["node"]), word(&vm["secondary"]["node"])))
    }

    /// Ends it.
    pub(crate) fn end(self) -> Result<()> {
        vm::end(self.stage)
    }
}
