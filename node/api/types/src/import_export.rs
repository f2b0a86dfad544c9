//! Import and export of volumes.

use serde::{Deserialize, Serialize};

use crate::{ApiError, CreateVm};

/// Default limit for the disk in an image, in bytes: a small image file can hold
/// a huge disk.
pub const IMPORT_BYTES_MAX_DEFAULT: u64 = 1 << 40;

/// Format of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ImageFormat {
    /// Raw bytes of the disk.
    Raw,
    /// QEMU's format.
    Qcow2,
    /// VMware's format, in one file.
    Vmdk,
    /// A CD or a DVD: raw bytes, with a file system of ISO 9660 or UDF.
    Iso,
}

/// Import an image as a new volume. The file is on the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportVolume {
    /// Absolute path of a regular file on the responding node, without symbolic links.
    pub path: String,
    /// Format of the file. By default it is detected from the content: one of these formats, VHD, VHDX, VDI, QED or
    /// Parallels, a tar archive (such as an OVA) with one disk in it, or raw if it has a partition table, a boot sector
    /// or a file system. Such a file may be compressed. No other file that it names is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<ImageFormat>,
    /// Absolute paths of incremental exports (see `since`) on top of that image, in order. They are applied before the
    /// volume can be used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// One replica in each of these pools (`NODE:POOL`), at most three; if empty, as for a new volume.
    #[serde(default)]
    pub pools: Vec<String>,
    /// Size of the volume in bytes; by default the size of the disk in the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Largest disk in the image that is accepted, in bytes.
    #[serde(default = "import_bytes_max")]
    pub bytes_max: u64,
    /// The client reads the disk, and sends its content of this many bytes with `PUT /v1/transfers/{id}/content`. Then
    /// `path` only names it in messages, and `format` is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streamed_bytes: Option<u64>,
}

/// Create a VM from an image. The responding node imports the image and creates the VM, whether or not the client
/// waits. If a step fails, everything created so far is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportVm {
    /// The VM. It boots from the image's volume; `volumes` lists additional, existing ones.
    pub vm: CreateVm,
    /// The image. It becomes the VM's first volume, with the VM's name.
    pub image: NewVmImageSource,
    /// A raw cloud-init seed disk: absolute path of a regular file on the responding node. It becomes the second
    /// volume, `NAME-seed`. The file is no longer needed once this request returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<String>,
}

/// Image for a new VM. The file is on the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "VmImage", deny_unknown_fields)]
pub struct NewVmImageSource {
    /// Absolute path of a regular file on the responding node, without symbolic links.
    pub path: String,
    /// Format of the file; by default detected from the content, as for an import.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<ImageFormat>,
    /// One replica in each of these pools (`NODE:POOL`), at most three; by default in the pools with the most free
    /// space, on two nodes. The VM's node is one of them, unless it has less than half as much as another.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
    /// Size of the volume in bytes; by default the size of the disk in the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Largest disk in the image that is accepted, in bytes.
    #[serde(default = "import_bytes_max")]
    pub bytes_max: u64,
    /// The client reads the disk, and sends its content of this many bytes with `PUT /v1/transfers/{id}/content`. Then
    /// `path` only names it in messages, and `format` is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streamed_bytes: Option<u64>,
}

/// Export a volume to a new file on the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExportVolume {
    /// Absolute path of the new file on the responding node.
    pub path: String,
    /// Format of the file, raw or qcow2; by default qcow2 if its name ends in `.qcow2`, otherwise raw.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<ImageFormat>,
    /// Name of a snapshot of this volume: the file holds only what changed since, and is a qcow2 whose backing file is
    /// an earlier export.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

fn import_bytes_max() -> u64 {
    IMPORT_BYTES_MAX_DEFAULT
}

/// Direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TransferKind {
    /// From a file into a volume.
    Import,
    /// From a volume into a file.
    Export,
    /// From the volumes of a VM into those of a new one.
    Clone,
}

/// An import, an export or a clone. It runs on one node, and starts over if that node's daemon is restarted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "TransferView")]
pub struct ImportExportJobView {
    /// Its number on that node.
    pub id: u64,
    /// That node, for a clone: it runs where the original does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Direction.
    pub kind: TransferKind,
    pub volume: String,
    /// The VM that is created from the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// The file, or the VM that is cloned.
    pub path: String,
    /// `preparing`, `copying`, `comparing`, `ended`. A new VM adds `creating` before the end; incremental files add
    /// `applying` and another `comparing`; a compressed file adds `unpacking`.
    pub phase: String,
    /// Bytes read in this phase.
    pub read_bytes: u64,
    /// Approximate number of bytes to read.
    pub total_bytes: u64,
    /// Written bytes, without holes.
    pub written_bytes: u64,
    /// Time at which it began.
    pub started: u64,
    /// Reason for a failure; `null` while it runs, and after a success.
    pub error: Option<ApiError>,
    /// The remote user who started it.
    #[serde(default)]
    pub user: Option<String>,
    /// The parts of the original's cloud-init configuration that a clone does not repeat.
    #[serde(default)]
    pub left_out: Vec<String>,
}

impl ImportExportJobView {
    /// True if it has ended.
    #[must_use]
    pub fn ended(&self) -> bool {
        self.phase == "ended"
    }
}
