//! Imports in which the client reads the disks, and sends their content with `PUT /v1/transfers/{id}/content`. They end
//! with the client's connection.

use serde::{Deserialize, Serialize};

use crate::CreateVm;

/// Import a VM with all of its disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportMachine {
    /// The VM. `volumes` lists additional, existing ones.
    pub vm: CreateVm,
    /// Its SMBIOS UUID; by default a new one.
    #[serde(default)]
    pub uuid: Option<String>,
    /// Its disks, the boot disk first. They become the volumes `NAME`, `NAME-disk2` and so on.
    pub disks: Vec<StreamedDisk>,
    /// One replica of each disk in each of these pools (`NODE:POOL`); by default in those with the most room on two
    /// nodes.
    #[serde(default)]
    pub pools: Vec<String>,
    /// The origin of the VM, for display.
    pub source: String,
}

/// A disk whose content the client will send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StreamedDisk {
    /// Its size, in bytes: a multiple of 512.
    pub size_bytes: u64,
    /// Its serial number in the guest; by default a new one.
    #[serde(default)]
    pub serial: Option<String>,
    /// The disk is not sent, but adopted where it is. Its size is then that of the image. Only for administrators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt: Option<AdoptedImage>,
}

/// An RBD image or a raw file of another hypervisor. It is renamed, and is deleted with its volume from then on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptedImage {
    /// The shared pool that it is in.
    pub pool: String,
    /// The name of the RBD image, or the path of the file from the pool's directory.
    pub image: String,
    /// The size that the old VM's description gives the disk, in bytes. An image of another size is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_bytes: Option<u64>,
    /// Take it even if it begins like qcow2, LUKS or another container: that is what its guest is to see.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub raw: bool,
}

/// Import a disk or an ISO as an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportImage {
    /// The image. Its volume is `image-NAME`, so `volume` and `vm` must be absent.
    pub image: crate::AddImage,
    /// Size of the disk, in bytes: a multiple of 512.
    pub size_bytes: u64,
    /// One replica in each of these pools (`NODE:POOL`); by default in those with the most room on two nodes.
    #[serde(default)]
    pub pools: Vec<String>,
    /// The origin of the image, for display.
    pub source: String,
}
