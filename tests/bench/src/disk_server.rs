//! A program that serves a peer's disk.

use std::{
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use pollux_bench::ChildGuard;

/// Longest wait until it listens, and the interval at which that is checked.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs `command`, and waits until it `listens`.
pub(crate) fn start(name: &str, mut command: Command, listens: impl Fn() -> Result<bool>) -> Result<ChildGuard> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut server = ChildGuard(child.with_context(|| format!("cannot start {name}; run deploy/packages"))?);
    let deadline = Instant::now() + START_TIMEOUT;
    while !listens()? {
        if let Some(status) = server.0.try_wait()? {
            bail!("{name} exited: {status}");
        }
        ensure!(Instant::now() < deadline, "{name} does not listen");
        thread::sleep(POLL_INTERVAL);
    }
    Ok(server)
}
