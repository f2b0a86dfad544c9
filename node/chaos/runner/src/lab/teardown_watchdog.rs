//! A watchdog process that tears a lab down if its creator is killed.

use std::{
    io,
    path::Path,
    process::{Child, Command, Stdio},
};

use pollux_lab::LabName;

/// Cleans up when its standard input closes.
const SWEEP: &str = r#"cat > /dev/null; exec "$0" lab down --name "$1""#;

/// A process that takes the lab down once this one is gone without having [dismissed](Self::dismiss) it.
#[derive(Debug)]
pub(crate) struct LabTeardownWatchdog(Child);

impl LabTeardownWatchdog {
    /// Starts it in its own session, so that it survives signals to our process group.
    ///
    /// # Errors
    /// It cannot be started.
    pub(crate) fn spawn(pollux: &Path, lab: &LabName) -> io::Result<Self> {
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", SWEEP]).arg(pollux).arg(lab.as_str());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Self)
    }

    /// Ends it, because there is nothing left to sweep.
    pub(crate) fn dismiss(&mut self) {
        // It cannot have ended: its input is open.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
