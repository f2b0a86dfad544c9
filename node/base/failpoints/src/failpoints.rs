//! Failpoints in VM migration, storage migration and lockstep epochs, where a test can suspend this daemon to inject a
//! fault at an exact moment.
//!
//! A test creates a file named after the failpoint in `fault-points/` of the daemon's directory. A task that reaches it
//! creates `NAME.reached` and continues when the file is gone. Only that task waits: the actor still receives
//! cancellations, decisions and failures, as with a slow network or disk.

/// A point in a migration, an epoch or a backup. Those of a VM migration come first, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failpoint {
    /// The source is about to connect to the target.
    Connect,
    /// The source has sent a round, and has not reported it yet.
    Round,
    /// The guest is paused at the source, and nothing of the last round has been sent.
    Paused,
    /// The target has everything except the final message.
    Complete,
    /// The target has everything and is about to propose the switchover.
    Switchover,
    /// The target is about to load the device state.
    Load,
    /// The target has loaded the state and won the switchover, and is about to resume the guest.
    Run,
    /// The guest runs at the target, which is about to report it.
    Arrived,
    /// Owner, before lockstep: the secondary has the state for the trial, and has not been told to try it.
    Trial,
    /// Owner, before lockstep: truncates the state for the trial, once: see [`once`].
    SpoilTrial,
    /// Owner, before lockstep: the guest's output is held, and the secondary has not been told that epochs begin.
    BeginEpochs,
    /// Owner in lockstep: the guest is paused for an epoch.
    EpochHalted,
    /// Some pages of an epoch or a round have been sent, and others have not.
    Pages,
    /// Owner: an epoch is merged into the next because a driver was initializing a device.
    EpochMerged,
    /// Owner: the guest is paused for a new pair, whose nodes all have its state; nothing is proposed yet.
    Standing,
    /// Secondary: its machine is about to be replaced by a standby, after a demotion or a device change.
    StepDown,
    /// A complete epoch has been sent.
    EpochSent,
    /// Secondary: it has received a complete epoch and applied none of it.
    EpochTaken,
    /// Secondary: it has applied the epoch, and has not acknowledged it.
    EpochApplied,
    /// Owner: the secondary has acknowledged the epoch, and no output has been released.
    EpochAcknowledged,
    /// Owner: the kernel lets the output of an acknowledged epoch pass, and none has left.
    Releasing,
    /// A requested failover uses a takeover even if the pair could swap roles, once: see [`once`].
    Offer,
    /// Secondary: it has loaded the state and is about to propose the takeover.
    TakeOver,
    /// The log has decided that this node runs the guest, which is about to be resumed.
    Resume,
    /// The guest runs, and its NICs have not been announced to the bridges.
    Announce,
    /// Owner: skips the middle page of an epoch, once: see [`once`].
    SkipPage,
    /// Owner: forgets what the secondary's retained memory lacks, and allows no time for sampling: see [`is_armed`].
    ForgetTrace,
    /// Owner in lockstep: the secondary's standby has the devices that the guest is to have, and nothing else has been
    /// done.
    Refitted,
    /// Owner in lockstep: leaves the secondary's standby as it is, once: see [`once`].
    SkipRefit,
    /// The guest is paused for the next daemon, and nothing has been prepared for it.
    Leave,
    /// Everything is prepared for the next daemon, and this one has not been told.
    Left,
    /// A starting daemon has opened its log, and sends no heartbeats yet.
    DaemonStart,
    /// This daemon owns the guest that the previous one kept, and has not begun to restore it.
    TakeUp,
    /// The writer of a volume is about to connect to a replica that is not in sync.
    VolumeReach,
    /// A replica has everything, and the writer is about to report it.
    VolumeJoin,
    /// The replicas are about to be compared, before the old one is removed.
    VolumeCompare,
    /// The old replica has left the set and is about to be forgotten.
    VolumeEnd,
    /// After a takeover the undo journals are committed, and none is replayed yet.
    Rewind,
    /// The guest is paused for a backup, and its volumes have no point-in-time view yet.
    BackupPaused,
    /// The guest runs again, and no data has been read.
    BackupTransfer,
    /// The repository has all data, but not the backup's record.
    BackupCommit,
    /// The backup is complete in the repository, and the log does not know that.
    BackupReport,
}

#[cfg(feature = "for-tests")]
mod held {
    use std::{
        fs,
        path::{Path, PathBuf},
        sync::OnceLock,
        time::Duration,
    };

    use super::Failpoint;

    /// Interval at which a held task checks whether it may continue, in milliseconds.
    const POLL_MS: u64 = 5;

    static DIR: OnceLock<PathBuf> = OnceLock::new();

    impl Failpoint {
        /// The name of the file that suspends a daemon there.
        #[must_use]
        pub const fn name(self) -> &'static str {
            match self {
                Self::Connect => "connect",
                Self::Round => "round",
                Self::Paused => "paused",
                Self::Complete => "complete",
                Self::Switchover => "switchover",
                Self::Load => "load",
                Self::Run => "run",
                Self::Arrived => "arrived",
                Self::Trial => "trial",
                Self::SpoilTrial => "spoil-trial",
                Self::BeginEpochs => "begin-epochs",
                Self::EpochHalted => "epoch-halted",
                Self::Pages => "pages",
                Self::EpochMerged => "epoch-merged",
                Self::Standing => "standing",
                Self::StepDown => "step-down",
                Self::EpochSent => "epoch-sent",
                Self::EpochTaken => "epoch-taken",
                Self::EpochApplied => "epoch-applied",
                Self::EpochAcknowledged => "epoch-acknowledged",
                Self::Releasing => "releasing",
                Self::Offer => "offer",
                Self::TakeOver => "take-over",
                Self::Resume => "resume",
                Self::Announce => "announce",
                Self::SkipPage => "skip-page",
                Self::ForgetTrace => "forget-trace",
                Self::Refitted => "refitted",
                Self::SkipRefit => "skip-refit",
                Self::Leave => "leave",
                Self::Left => "left",
                Self::DaemonStart => "daemon-start",
                Self::TakeUp => "take-up",
                Self::Rewind => "rewind",
                Self::VolumeReach => "volume-reach",
                Self::VolumeJoin => "volume-join",
                Self::VolumeCompare => "volume-compare",
                Self::VolumeEnd => "volume-end",
                Self::BackupPaused => "backup-paused",
                Self::BackupTransfer => "backup-transfer",
                Self::BackupCommit => "backup-commit",
                Self::BackupReport => "backup-report",
            }
        }
    }

    /// Reads failpoint files from `dir/fault-points`.
    pub fn look_in(dir: &Path) {
        // Set once, by the daemon's start.
        let _ = DIR.set(dir.join("fault-points"));
    }

    /// True, once, if a test asked for this.
    pub fn once(place: Failpoint) -> bool {
        consume(place.name())
    }

    /// True for as long as a test has armed this place.
    #[must_use]
    pub fn is_armed(place: Failpoint) -> bool {
        DIR.get().is_some_and(|dir| dir.join(place.name()).exists())
    }

    /// Deletes a test's file. True if it was there.
    pub(crate) fn consume(name: &str) -> bool {
        DIR.get().is_some_and(|dir| fs::remove_file(dir.join(name)).is_ok())
    }

    /// Waits here for as long as a test wants.
    pub async fn at(place: Failpoint) {
        let Some(hold) = DIR.get().map(|dir| dir.join(place.name())) else { return };
        if !hold.exists() {
            return;
        }
        tracing::warn!(place = place.name(), "held by a test");
        // If this fails, the test does not see the file and fails, too.
        let _ = fs::write(hold.with_extension("reached"), "");
        while hold.exists() {
            tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
        }
    }
}

#[cfg(not(feature = "for-tests"))]
mod held {
    use std::path::Path;

    use super::Failpoint;

    /// Does nothing in this build.
    pub fn look_in(_: &Path) {}

    /// Always false in this build.
    pub fn once(_: Failpoint) -> bool {
        false
    }

    /// Always false in this build.
    #[must_use]
    pub fn is_armed(_: Failpoint) -> bool {
        false
    }

    /// Does nothing in this build.
    pub async fn at(_: Failpoint) {}
}

#[cfg(feature = "for-tests")]
pub(crate) use held::consume;
pub use held::{at, is_armed, look_in, once};
