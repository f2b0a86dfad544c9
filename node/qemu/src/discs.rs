//! Discs that are changed while the guest runs. The drives stay, and a device state does not say what is in them.

use serde_json::json;

use crate::{
    devices::{DiscFd, disc_id, disc_node},
    machine::{Machine, REPLY_DEADLINE},
    qmp::QmpError,
};

impl Machine {
    /// Puts a disc into an empty drive. Nobody may halt the guest meanwhile.
    ///
    /// # Errors
    /// See [`QmpError`]. After [`QmpError::Rejected`] the machine does not have it.
    pub async fn insert(&self, DiscFd { drive, socket }: DiscFd) -> Result<(), QmpError> {
        let (id, node) = (disc_id(drive), disc_node(drive));
        self.drop_disc(drive).await;
        self.add_drive(node.clone(), socket, true).await?;
        let inserted = async {
            self.add("blockdev-open-tray", json!({ "id": id, "force": true })).await?;
            self.add("blockdev-insert-medium", json!({ "id": id, "node-name": node })).await
        };
        let inserted = inserted.await;
        if matches!(inserted, Err(QmpError::Rejected { .. })) {
            self.drop_disc(drive).await;
        }
        self.close_tray(drive).await;
        inserted
    }

    /// Presses the button of a drive. A guest that has locked the tray is told, and may open it; with `force` it opens anyway.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn open_tray(&self, drive: u8, force: bool) -> Result<(), QmpError> {
        self.add("blockdev-open-tray", json!({ "id": disc_id(drive), "force": force })).await
    }

    /// Takes the disc out of a drive, and closes its tray. `false`: the tray is not open. Nobody may halt the guest meanwhile.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn take_disc(&self, drive: u8) -> Result<bool, QmpError> {
        let id = disc_id(drive);
        let drives = self.qmp().execute("query-block", json!({}), REPLY_DEADLINE).await?;
        if drives.as_array().into_iter().flatten().any(|it| it["qdev"] == id && it["inserted"].is_null()) {
            return Ok(true);
        }
        match self.add("blockdev-remove-medium", json!({ "id": id })).await {
            Err(QmpError::Rejected { .. }) => return Ok(false),
            removed => removed?,
        }
        self.close_tray(drive).await;
        Ok(true)
    }

    /// Ends the connection of a disc that was taken out, if there is one.
    pub async fn drop_disc(&self, drive: u8) {
        // The only reason to refuse is that there is none.
        let _ = self.add("blockdev-del", json!({ "node-name": disc_node(drive) })).await;
    }

    async fn close_tray(&self, drive: u8) {
        // A guest closes an open tray itself when it wants to read.
        if let Err(error) = self.add("blockdev-close-tray", json!({ "id": disc_id(drive) })).await {
            tracing::warn!(vm = self.name(), drive, %error, "the tray of a drive stays open");
        }
    }
}
