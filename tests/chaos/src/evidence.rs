//! Evidence of a broken rule: the story, the nodes' diagnostics, their state with the daemons' logs, and the pools.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};
use pollux_lab::Host;

use crate::{
    command::done,
    facts::words,
    guests::Protection,
    record::{Effect, Round},
    stage::Stage,
};

/// Silence in lockstep that is traced, in milliseconds: longer than a failover with an election.
const LONG_SILENCE_MS: u64 = 2_000;
/// Lines of each daemon's log in a trace.
const TRACE_LINES: usize = 400;

/// Keeps the journal and the daemons' logs of a round with a reboot, excused or not, or with a long silence in lockstep.
///
/// # Errors
/// The file cannot be written.
pub fn trace(stage: &Stage, round: &Round, story: &[String], dir: &Path) -> std::io::Result<()> {
    let notable = round.effects.iter().filter_map(|Effect { vm, boots, excuse, hit, protection, silence, .. }| {
        let silent_ms = silence.as_ref().map_or(0, |silence| silence.ms);
        let excuse = excuse.as_deref().unwrap_or("none");
        (*boots > 0 || (*protection == Protection::Lockstep && silent_ms > LONG_SILENCE_MS))
            .then(|| format!("{vm}: reboots {boots}, silent for {silent_ms} ms, hit {hit}, excuse: {excuse}"))
    });
    let mut lines: Vec<String> = notable.collect();
    if lines.is_empty() {
        return Ok(());
    }
    lines.extend_from_slice(story);
    lines.extend(stage.nodes.hosts().iter().map(|host| format!("\n{}:\n{}", host.name(), host.log_tail(TRACE_LINES))));
    fs::write(dir.join(format!("trace-{}.txt", round.number)), lines.join("\n") + "\n")
}

/// A directory that is not there yet: `wanted`, or the same with a number.
#[must_use]
pub fn free(wanted: &Path) -> PathBuf {
    let numbered = |number: u32| PathBuf::from(format!("{}.{number}", wanted.display()));
    let mut found = wanted.to_owned();
    for number in 2.. {
        if !found.exists() {
            break;
        }
        found = numbered(number);
    }
    found
}

/// Ends the lab, and puts all of it into a directory.
///
/// # Errors
/// Some part could not be kept.
pub fn keep(stage: Stage, to: &Path, story: &[String]) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot make {}", to.display()))?;
    fs::write(to.join("journal.txt"), story.join("\n") + "\n").context("cannot write the journal")?;
    let nodes = stage.nodes.undisturbed();
    let bundle = |host: &Host| to.join(format!("{}.tar.gz", host.name())).to_string_lossy().into_owned();
    for (via, host) in nodes.hosts().iter().enumerate() {
        // A daemon that is broken says nothing, and its state says the rest.
        let _ = nodes.run(via, &words(&["debug", "bundle", "--out", &bundle(host)]));
    }
    for guest in stage.guests {
        // Only its console tells a guest that crashed or hung from one that was cut off.
        if let Ok(log) = nodes.run(0, &words(&["vm", "log", guest.name])) {
            fs::write(to.join(format!("{}.console", guest.name)), log.stdout + &log.stderr)?;
        }
    }
    for host in nodes.hosts() {
        // One that is dead already is as it should be here.
        let _ = stage.lab.kill(host.name());
        if let Some(dir) = host.dir() {
            done(Command::new("cp").args(["--archive", "--sparse=always"]).arg(dir).arg(to))?;
        }
    }
    let Stage { watchers, listener, users, lab, disks, .. } = stage;
    drop((watchers, listener, users));
    lab.end()?;
    disks.keep(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_kept_before_stays_as_it_is() {
        let dir = tempfile::tempdir().expect("a directory");
        let wanted = dir.path().join("round-3");
        assert_eq!(free(&wanted), wanted);
        for name in ["round-3", "round-3.2"] {
            fs::create_dir(dir.path().join(name)).expect("it can be made");
        }
        assert_eq!(free(&wanted), dir.path().join("round-3.3"));
    }
}
