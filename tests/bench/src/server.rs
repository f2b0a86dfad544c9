//! A program that serves a peer's disk.

use std::{
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

/// Longest wait until it listens, and the interval at which that is checked.
const START_MAX: Duration = Duration::from_secs(60);
const ASK_AGAIN: Duration = Duration::from_millis(5);

/// Dropping it kills it.
pub(crate) struct Server(Child);

impl Server {
    /// Runs `command`, and waits until it `listens`.
    pub(crate) fn start(name: &str, mut command: Command, listens: impl Fn() -> Result<bool>) -> Result<Self> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut server = Self(child.with_context(|| format!("{name} does not start; run deploy/packages"))?);
        let deadline = Instant::now() + START_MAX;
        while !listens()? {
            if let Some(status) = server.0.try_wait()? {
                bail!("{name} ended: {status}");
            }
            ensure!(Instant::now() < deadline, "{name} does not listen");
            thread::sleep(ASK_AGAIN);
        }
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
