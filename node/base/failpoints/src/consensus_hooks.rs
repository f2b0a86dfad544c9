//! Lets a test choose the Raft leader, make the other nodes apply entries late, and make entries poisonous.
//!
//! The founder of a cluster stays its leader, and on one machine followers hardly lag. Without these hooks, tests would
//! miss the bugs that only a follower has. They are files in a daemon's directory, so they also reach daemons that
//! share a process.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

/// Holds the delay in milliseconds.
const APPLY_DELAY_FILE: &str = "apply-delay";
/// The daemon removes it, and starts one election.
const CAMPAIGN_FILE: &str = "campaign";
/// Holds the kind of command that panics in the log.
const POISON_FILE: &str = "poison";
/// Holds the kind of command that panics in the leader's dry run.
const DRY_RUN_POISON_FILE: &str = "poison-dry-run";

/// The hooks of one daemon.
#[derive(Debug)]
pub struct ConsensusHooks {
    dir: PathBuf,
}

impl ConsensusHooks {
    /// The hooks of the daemon with this state directory. `None` in a release build.
    #[must_use]
    pub fn of(state_dir: &Path) -> Option<Self> {
        cfg!(feature = "for-tests").then(|| Self { dir: state_dir.join("fault-points") })
    }

    /// Makes the daemon apply entries this much later than the leader, also after a restart.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_apply_delay(&self, delay: Duration) -> io::Result<()> {
        self.write(APPLY_DELAY_FILE, &delay.as_millis().to_string())
    }

    /// The delay that a test has set, or zero.
    #[must_use]
    pub fn apply_delay(&self) -> Duration {
        let text = fs::read_to_string(self.dir.join(APPLY_DELAY_FILE)).unwrap_or_default();
        Duration::from_millis(text.parse().unwrap_or(0))
    }

    /// Asks the daemon to start an election, which it may lose.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn request_campaign(&self) -> io::Result<()> {
        self.write(CAMPAIGN_FILE, "")
    }

    /// True, once, after [`Self::request_campaign`].
    #[must_use]
    pub fn take_campaign_request(&self) -> bool {
        fs::remove_file(self.dir.join(CAMPAIGN_FILE)).is_ok()
    }

    /// Makes commands of this kind, such as `LabelNode`, panic when they are applied from the log, also after a restart.
    /// The empty string ends that.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn poison(&self, kind: &str) -> io::Result<()> {
        self.write(POISON_FILE, kind)
    }

    /// The same for the leader's dry run, which then keeps them out of the log.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn poison_dry_run(&self, kind: &str) -> io::Result<()> {
        self.write(DRY_RUN_POISON_FILE, kind)
    }

    /// Panics if a test has poisoned this kind of command.
    pub fn panic_if_poisonous(&self, kind: impl FnOnce() -> String, is_dry_run: bool) {
        let file = if is_dry_run { DRY_RUN_POISON_FILE } else { POISON_FILE };
        if let Ok(poisoned) = fs::read_to_string(self.dir.join(file)) {
            assert!(poisoned != kind(), "injected by a test");
        }
    }

    fn write(&self, name: &str, content: &str) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        fs::write(self.dir.join(name), content)
    }
}

/// The delay that tests give a node. Neighbours get different ones, so that a request can also reach a node that knows
/// less than its sender.
#[must_use]
pub const fn usual_apply_delay(node_number: u8) -> Duration {
    Duration::from_millis(if node_number.is_multiple_of(2) { 40 } else { 10 })
}
