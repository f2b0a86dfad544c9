//! A temporary lab that does not outlive this process.

use std::{
    ops::Deref,
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context as _, Result, ensure};
use pollux_lab::{Lab, LabConfig, LabDaemonProgram, LabError, LabName, leftovers};

use crate::lab::teardown_watchdog::TeardownWatchdog;

const SWEEP: &str = r#"exec "$0" lab down --name "$1""#;

/// A lab that is torn down on drop, or when this process is killed.
#[derive(Debug)]
pub struct TempLab {
    lab: Lab,
    sweeper: TeardownWatchdog,
    is_down: bool,
}

impl TempLab {
    /// Brings up a cluster of so many nodes and links that run this program.
    ///
    /// # Errors
    /// It does not come up.
    pub fn up(program: &Path, nodes: u8, links: u8) -> Result<Self> {
        Self::create(program, nodes, links, None, Lab::up)
    }

    /// Creates a lab with its files in `dir`, using [`Lab::up`] or [`Lab::prepare`].
    ///
    /// # Errors
    /// It cannot be created.
    pub fn create(
        program: &Path,
        nodes: u8,
        links: u8,
        dir: Option<PathBuf>,
        make: fn(&LabConfig) -> Result<Lab, LabError>,
    ) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        // Unique among the labs of this machine.
        let name = format!("c{}x{}", process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let name: LabName = name.parse()?;
        let sweeper = TeardownWatchdog::spawn(SWEEP, &[program.as_os_str(), name.as_str().as_ref()])?;
        let daemon = LabDaemonProgram::Pollux(program.to_owned());
        let lab = make(&LabConfig { name, nodes, links, daemon, dir })?;
        Ok(Self { lab, sweeper, is_down: false })
    }

    /// Tears the lab down.
    ///
    /// # Errors
    /// Something is left behind.
    pub fn destroy(mut self) -> Result<()> {
        self.tear_down()
    }

    /// Tears the lab down without consuming it. Idempotent.
    ///
    /// # Errors
    /// Something is left behind.
    pub fn tear_down(&mut self) -> Result<()> {
        if self.is_down {
            return Ok(());
        }
        self.is_down = true;
        let name = self.lab.name().clone();
        let down = Lab::down(&name);
        self.sweeper.dismiss();
        let left = leftovers(&name);
        down.with_context(|| format!("cannot tear down the lab {name}"))?;
        ensure!(left.is_empty(), "the lab {name} left this behind: {}", left.join("; "));
        Ok(())
    }
}

impl Deref for TempLab {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl Drop for TempLab {
    fn drop(&mut self) {
        if let Err(error) = self.tear_down() {
            eprintln!("chaos: {error:#}");
        }
    }
}
