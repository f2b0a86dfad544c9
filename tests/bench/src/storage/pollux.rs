//! Pollux: a volume that is made of the image in a pool of the source, moved into one of the target.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::Guest;
use crate::{
    stage::Stage,
    vm::{self, DISK, place},
};

pub(super) struct Vm<'a> {
    stage: &'a Stage,
    /// Limit of the copy, in 10^6 bytes per second.
    mb_per_s: Option<u64>,
}

/// The result in the output of `volume move -o json`, as far as it is of interest.
#[derive(Debug, Deserialize)]
struct Ended {
    result: Option<String>,
    copy: Option<Copied>,
}

#[derive(Debug, Deserialize)]
struct Copied {
    copy_ms: u64,
}

impl<'a> Vm<'a> {
    pub(super) fn start(stage: &'a Stage, image: &Path, mb_per_s: Option<u64>) -> Result<Self> {
        let vm = Self { stage, mb_per_s };
        let from = place(stage.source.name());
        let words = ["volume", "import", DISK, "--format", "raw", "--pool", &from, "--from", &image.to_string_lossy()];
        stage.pollux(&words)?;
        vm::start(stage, vm::MEMORY_MIB)?;
        Ok(vm)
    }
}

impl Guest for Vm<'_> {
    fn move_disk(&mut self) -> Result<Duration> {
        let (from, to) = (place(self.stage.source.name()), place(self.stage.target.name()));
        let limit = self.mb_per_s.map(|rate| format!("--bandwidth={rate}MB"));
        let words = ["volume", "move", DISK, "--from", &from, "--to", &to].into_iter().chain(limit.as_deref());
        let answer = self.stage.pollux(&words.collect::<Vec<_>>())?;
        let ended: Ended = serde_json::from_str(&answer).with_context(|| format!("pollux answered {answer:?}"))?;
        ensure!(ended.result.as_deref() == Some("succeeded"), "the move ended as {answer}");
        let copied = ended.copy.with_context(|| format!("a move that succeeded told no costs: {answer}"))?;
        Ok(Duration::from_millis(copied.copy_ms))
    }

    fn end(self: Box<Self>) -> Result<()> {
        vm::end(self.stage)
    }
}
