//! Saves and loads a machine's device state: everything but the guest's memory.
//!
//! QEMU writes it as a migration stream into a pipe. The guest's memory is shared, so the capability `x-ignore-shared`
//! omits it, and a few hundred KiB remain.

use std::{io, os::fd::OwnedFd, sync::atomic::Ordering, time::Duration};

use bytes::{Bytes, BytesMut};
use pollux_wire::limits::DEVICE_STATE_BYTES_MAX;
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    time::timeout,
};

use crate::{
    QemuMachine, QemuProcessExit, QmpClient, QmpError, device_state_layout::MAGIC, ram_section::without_video,
    sata_sleep_workaround::with_sata_bus_masters, smi_lock_workaround::without_stale_lock,
};

/// Time for a save or a load. Milliseconds are usual; a disk write that is held back can make it longer.
pub(crate) const STATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause between two queries whether QEMU has finished with a failed save.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Size of the pipe, in bytes: it holds a usual state, so that QEMU need not wait for the reader. The limit for
/// unprivileged users.
const PIPE_BYTES: usize = 1 << 20;

/// QEMU's name for the pipe.
const PIPE_NAME: &str = "pollux-state";

/// The device state was not saved. The machine is still paused; it can be continued or saved again.
#[derive(Debug, thiserror::Error)]
pub enum DeviceStateSaveError {
    /// The pipe could not be created.
    #[error("VM `{name}`: cannot create a pipe for its device state")]
    Pipe { name: String, source: io::Error },
    /// QEMU refused or did not answer.
    #[error("VM `{name}`: its device state was not saved")]
    Qmp { name: String, source: QmpError },
    /// QEMU started to save and gave up.
    #[error("VM `{name}`: saving its device state ended as `{status}`")]
    Failed { name: String, status: String },
    /// The state exceeds the limit.
    #[error("VM `{name}`: its device state is larger than {DEVICE_STATE_BYTES_MAX} bytes; is its memory not shared?")]
    TooLarge { name: String },
    /// The deadline passed, and the save was cancelled.
    #[error("VM `{name}`: its device state was not saved within {STATE_TIMEOUT:?}; is a disk not responding?")]
    Timeout { name: String },
}

/// The device state was not loaded. The machine is useless now: drop it and start another.
#[derive(Debug, thiserror::Error)]
pub enum DeviceStateLoadError {
    /// The data is not a device state. It was not passed to QEMU, which waits forever on input that is too short.
    #[error("VM `{name}`: these {bytes} bytes are not a device state")]
    NotState { name: String, bytes: usize },
    /// The pipe could not be created.
    #[error("VM `{name}`: cannot create a pipe for its device state")]
    Pipe { name: String, source: io::Error },
    /// QEMU refused or did not answer.
    #[error("VM `{name}`: its device state was not loaded")]
    Qmp { name: String, source: QmpError },
    /// QEMU rejected the state and exited.
    #[error(
        "VM `{name}`: QEMU exited while it loaded the device state ({exit}); is it the same machine type, with the same devices?"
    )]
    Exited { name: String, exit: QemuProcessExit },
    /// QEMU gave up but did not exit.
    #[error("VM `{name}`: loading its device state ended as `{status}`")]
    Failed { name: String, status: String },
    /// The deadline passed.
    #[error("VM `{name}`: its device state was not loaded within {STATE_TIMEOUT:?}")]
    Timeout { name: String },
}

impl QemuMachine {
    /// Saves the device state of a paused machine. It stays paused; [`cont`](Self::cont) must come before the next
    /// save.
    ///
    /// It may be cancelled: QEMU's attempt then ends at the closed pipe, and the next [`cont`](Self::cont) or save
    /// waits for that.
    ///
    /// # Errors
    /// See [`DeviceStateSaveError`]; the machine remains as it was.
    pub async fn save_state(&self) -> Result<Bytes, DeviceStateSaveError> {
        let name = || self.name().to_owned();
        let _guard = self.state_lock.lock().await;
        self.wait_for_aborted_save().await.map_err(|source| DeviceStateSaveError::Qmp { name: name(), source })?;

        // This stays set if the save fails or is cancelled, so that the next `cont` or save waits for QEMU.
        self.save_pending.store(true, Ordering::Relaxed);
        let state = tokio::select! {
            biased;
            saved = migrate_to_pipe(self.qmp(), self.name()) => saved?,
            exit = self.child().exited() => {
                return Err(DeviceStateSaveError::Failed { name: name(), status: format!("QEMU exited: {exit}") });
            }
        };
        self.save_pending.store(false, Ordering::Relaxed);

        // A state in an unknown format keeps its video memory.
        let stripped = if self.video().is_some() { without_video(&state) } else { None };
        Ok(stripped.unwrap_or(state))
    }

    /// Waits until QEMU has finished with a save that failed or was cancelled. After one that succeeded it is not asked
    /// at all.
    pub(crate) async fn wait_for_aborted_save(&self) -> Result<(), QmpError> {
        if self.save_pending.load(Ordering::Relaxed) {
            wait_until_save_has_ended(self.qmp()).await?;
            self.save_pending.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Loads another machine's device state into one started as [`crate::QemuLaunchPurpose::Incoming`], whose memory
    /// must already equal that machine's. It changes no byte of it, though it rewrites the VM generation ID. Afterwards
    /// the machine is paused.
    ///
    /// # Errors
    /// See [`DeviceStateLoadError`]; the machine is useless then.
    pub async fn load_state(&self, state: Bytes) -> Result<(), DeviceStateLoadError> {
        let name = || self.name().to_owned();
        let failed = |source| DeviceStateLoadError::Qmp { name: name(), source };
        let pipe_failed = |source| DeviceStateLoadError::Pipe { name: name(), source };
        let ended_as = |status| DeviceStateLoadError::Failed { name: name(), status };
        if !state.starts_with(MAGIC) {
            return Err(DeviceStateLoadError::NotState { name: name(), bytes: state.len() });
        }

        let state = with_sata_bus_masters(without_stale_lock(state));
        let _guard = self.state_lock.lock().await;
        let (theirs, ours) = state_pipe().map_err(pipe_failed)?;
        let mut ours = pipe::Sender::from_owned_fd(ours).map_err(pipe_failed)?;
        let mut migration = self.qmp().migration();

        let load = async {
            let mut getfd = self.qmp().begin("getfd", json!({ "fdname": PIPE_NAME }), Some(theirs)).map_err(failed)?;
            let uri = json!({ "uri": format!("fd:{PIPE_NAME}") });
            let mut incoming = self.qmp().begin("migrate-incoming", uri, None).map_err(failed)?;
            getfd.wait(STATE_TIMEOUT).await.map_err(failed)?;
            incoming.wait(STATE_TIMEOUT).await.map_err(failed)?;

            // A QEMU that rejects the beginning does not read the rest: the pipe breaks, and its status gives the
            // reason.
            let sent = ours.write_all(&state).await;
            drop(ours);
            let ended = migration.wait_for(|now| now.outcome().is_some()).await.ok().and_then(|run| run.outcome());
            match (ended, sent) {
                (Some(Ok(())), Ok(())) => Ok(()),
                (Some(Ok(())), Err(source)) => Err(pipe_failed(source)),
                (Some(Err(status)), _) => Err(ended_as(status.to_string())),
                (None, _) => Err(ended_as("the connection ended".to_owned())),
            }
        };

        let loaded = timeout(STATE_TIMEOUT, load).await.unwrap_or(Err(DeviceStateLoadError::Timeout { name: name() }));
        let Err(error) = loaded else { return Ok(()) };
        // A failed load usually makes QEMU exit, and its stderr explains more than a broken connection.
        match timeout(EXIT_GRACE, self.child().exited()).await {
            Ok(exit) => Err(DeviceStateLoadError::Exited { name: name(), exit }),
            Err(_) => Err(error),
        }
    }
}

/// Has the paused machine of the VM `name` write its whole device state. Does not notice if QEMU exits after that.
pub(crate) async fn migrate_to_pipe(qmp: &QmpClient, name: &str) -> Result<Bytes, DeviceStateSaveError> {
    let name = || name.to_owned();
    let failed = |source| DeviceStateSaveError::Qmp { name: name(), source };
    let pipe_failed = |source| DeviceStateSaveError::Pipe { name: name(), source };
    let ended_as = |status| DeviceStateSaveError::Failed { name: name(), status };

    let (ours, theirs) = state_pipe().map_err(pipe_failed)?;
    let mut ours = pipe::Receiver::from_owned_fd(ours).map_err(pipe_failed)?;
    let mut migration = qmp.migration();

    // The watched status is still that of the last migration. Only a later run tells how this save ends.
    let previous_run = migration.borrow().run;
    // Send both commands before the first reply; QEMU carries them out in order.
    let mut getfd = qmp.begin("getfd", json!({ "fdname": PIPE_NAME }), Some(theirs)).map_err(failed)?;
    let uri = json!({ "uri": format!("fd:{PIPE_NAME}") });
    let mut migrate = qmp.begin("migrate", uri, None).map_err(failed)?;

    let save = async {
        getfd.wait(STATE_TIMEOUT).await.map_err(failed)?;
        migrate.wait(STATE_TIMEOUT).await.map_err(failed)?;
        let state = read_all(&mut ours).await.map_err(pipe_failed)?;
        let state = state.ok_or_else(|| DeviceStateSaveError::TooLarge { name: name() })?;
        let ended = migration.wait_for(|now| now.run > previous_run && now.outcome().is_some()).await;
        match ended.ok().and_then(|run| run.outcome()) {
            Some(Ok(())) => Ok(state),
            Some(Err(status)) => Err(ended_as(status.to_string())),
            None => Err(ended_as("the connection ended".to_owned())),
        }
    };

    match timeout(STATE_TIMEOUT, save).await {
        Ok(saved) => saved,
        Err(_) => {
            // Best effort: nobody waits for the reply.
            let _ = qmp.begin("migrate_cancel", json!({}), None);
            Err(DeviceStateSaveError::Timeout { name: name() })
        }
    }
}

/// The reasons why QEMU would refuse to save this machine, in its words. Empty if there are none.
pub(crate) async fn save_blockers(qmp: &QmpClient) -> Result<Vec<String>, QmpError> {
    let migration = qmp.execute("query-migrate", json!({}), STATE_TIMEOUT).await?;
    let reasons = migration["blocked-reasons"].as_array().into_iter().flatten();
    Ok(reasons.filter_map(|reason| Some(reason.as_str()?.to_owned())).collect())
}

/// Waits until QEMU has finished with its last save: until then it refuses to continue. No event reports this, so QEMU
/// is polled.
pub(crate) async fn wait_until_save_has_ended(qmp: &QmpClient) -> Result<(), QmpError> {
    let poll = async {
        loop {
            let migration = qmp.execute("query-migrate", json!({}), STATE_TIMEOUT).await?;
            let status = qmp.execute("query-status", json!({}), STATE_TIMEOUT).await?;
            let finished =
                matches!(migration["status"].as_str(), None | Some("none" | "completed" | "failed" | "cancelled"));
            if finished && status["status"] != "finish-migrate" {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let slow = || QmpError::Slow { command: "the end of an aborted save".to_owned(), waited: STATE_TIMEOUT };
    timeout(STATE_TIMEOUT, poll).await.unwrap_or_else(|_| Err(slow()))
}

/// Time within which QEMU exits after a failed load, if it does.
const EXIT_GRACE: Duration = Duration::from_secs(2);

/// Makes a pipe, reading end first, that holds a usual state if the system allows it.
fn state_pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (reading, writing) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    // A smaller pipe is only slower.
    let _ = fcntl_setpipe_size(&writing, PIPE_BYTES);
    Ok((reading, writing))
}

/// Reads to the end; `None` if there is more than the limit.
async fn read_all(from: &mut pipe::Receiver) -> io::Result<Option<Bytes>> {
    let mut state = BytesMut::with_capacity(PIPE_BYTES);
    while from.read_buf(&mut state).await? > 0 {
        if state.len() > DEVICE_STATE_BYTES_MAX {
            return Ok(None);
        }
    }
    Ok(Some(state.freeze()))
}
