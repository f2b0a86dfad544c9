//! The disk of `volume import` and `vm create --image`, and its way to the node.
//!
//! The node reads a disk that is in one file, so that import goes on without this program. It opens no file that an
//! image names, so this program reads a disk of several files, and sends its content (ADR 0058).

use std::path::Path;

use pollux_api::ImageFormat;
use pollux_http::client::ApiClient;
use pollux_provision::{
    ImageSource,
    disk_upload::{image_tool, source_error},
};
use pollux_vm_source::{OpenDisk, check_may_name_files, needs_other_files};

use crate::{
    exit::CliError,
    output::{note, printable},
    remote::upload_if_remote,
};

/// A disk that is ready for the request that imports it.
pub(crate) struct PreparedDisk {
    /// For the request: the file on the node, or else the name of the streamed disk.
    pub(crate) path: String,
    /// The disk, if this program has to send it.
    pub(crate) streamed: Option<OpenDisk>,
}

impl PreparedDisk {
    /// Opens the disk at the absolute `path`, or uploads its only file if the node is remote.
    pub(crate) async fn prepare(
        client: &ApiClient,
        path: String,
        format: Option<ImageFormat>,
    ) -> Result<Self, CliError> {
        // The first bytes of a raw disk are the guest's, and name no files.
        let is_raw = matches!(format, Some(ImageFormat::Raw | ImageFormat::Iso));
        if is_raw || !needs_other_files(&image_tool(), Path::new(&path)) {
            return Ok(Self { path: upload_if_remote(client, path).await?, streamed: None });
        }

        check_may_name_files(Path::new(&path)).map_err(source_error)?;
        let disk = ImageSource::find(&path, false).await?.open_disk().await?;
        let found = disk.image.format();
        let declared = match format {
            Some(ImageFormat::Qcow2) => "qcow2",
            Some(ImageFormat::Vmdk) => "vmdk",
            Some(ImageFormat::Raw | ImageFormat::Iso) | None => found,
        };
        if found != declared {
            return Err(CliError::usage(format!("the disk of {path} is {found}, not {declared}")).hint("omit --format"));
        }
        for warning in &disk.warnings {
            note(&printable(warning));
        }
        Ok(Self { path, streamed: Some(disk) })
    }

    pub(crate) fn streamed_bytes(&self) -> Option<u64> {
        self.streamed.as_ref().map(|disk| disk.image.size())
    }
}
