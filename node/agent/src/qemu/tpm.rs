//! The TPM of a guest: its process, and the task that takes its states to their volume. Both end with the machine.

use std::{os::fd::OwnedFd, path::PathBuf, sync::Arc};

use bytes::Bytes;
use pollux_cgroup::Group;
use pollux_qemu::{SWTPM, StateFrom, Tpm, TpmError, TpmLaunch, find_swtpm};
use pollux_replication::GuestError;
use pollux_volume::Saver;
use pollux_wire::{fault::in_words, id::VmId};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use super::{Maker, Order, QemuHost, failed};

/// A TPM's end of its volume.
pub(super) struct TpmVolume {
    /// The state to start with.
    pub(super) state: Bytes,
    pub(super) saver: Saver,
    /// Locked while the TPM works on a command, whose state the saver does not have yet.
    pub(super) busy: Arc<Mutex<()>>,
    /// Gets the reason if the TPM fails.
    pub(super) failure: watch::Sender<Option<String>>,
    /// Cancelled when the machine's drives end.
    pub(super) stop: CancellationToken,
}

/// The program for TPMs is missing.
#[derive(Debug, thiserror::Error)]
#[error("{SWTPM} is not installed, which a VM with a TPM needs")]
pub(crate) struct NoSwtpm;

/// The program for TPMs.
pub(crate) fn program() -> Result<PathBuf, NoSwtpm> {
    find_swtpm().ok_or(NoSwtpm)
}

impl QemuHost {
    /// Starts a swtpm as for a VM, if one is installed, and ends it again.
    ///
    /// # Errors
    /// It is installed, and does not work.
    pub async fn test_swtpm(&self) -> Result<(), TpmError> {
        let Some(binary) = find_swtpm() else { return Ok(()) };
        let identity = self.maker.users.of(VmId(0));
        let launch = TpmLaunch { name: "self-test".into(), binary, state: Bytes::new(), identity, cgroup: None };
        Tpm::start(&self.maker.spawner, launch).await?.0.self_test().await
    }
}

impl Maker {
    /// Starts the TPM of a machine, and returns QEMU's end of it.
    pub(super) async fn tpm(
        &self,
        order: &Order,
        volume: TpmVolume,
        group: Option<&Group>,
    ) -> Result<OwnedFd, GuestError> {
        let TpmVolume { state, saver, busy, failure, stop } = volume;
        let launch = TpmLaunch {
            name: order.spec.name.clone(),
            binary: program().map_err(|error| GuestError(error.to_string()))?,
            state,
            identity: self.users.of(order.vm),
            cgroup: group.map(Group::procs),
        };
        let (tpm, socket) = Tpm::start(&self.spawner, launch).await.map_err(failed("its TPM"))?;
        let keep = move |state, from| {
            let saver = saver.clone();
            async move {
                match from {
                    StateFrom::Guest => saver.save(state).await,
                    StateFrom::Machine => saver.offer(state),
                }
            }
        };
        let vm = order.spec.name.clone();
        self.tasks.spawn(stop.run_until_cancelled_owned(async move {
            if let Err(error) = tpm.serve(&busy, keep).await {
                let why = format!("its TPM failed: {}", in_words(&error));
                tracing::error!(vm, "{why}");
                failure.send_replace(Some(why));
            }
        }));
        Ok(socket)
    }
}
