//! The UEFI firmwares of this host: without Secure Boot, and with it.

use std::path::Path;

use pollux_qemu::{Uefi, UefiError};
use pollux_wire::fault::in_words;

/// A UEFI firmware is missing or unusable.
#[derive(Debug, thiserror::Error)]
#[error("there is no {kind}: {}; once it is there, start this node's daemon again", in_words(.source))]
pub struct FirmwareError {
    kind: &'static str,
    source: UefiError,
}

/// Each firmware, or the reason why there is none.
pub(super) struct Firmwares {
    plain: Result<Uefi, FirmwareError>,
    secure: Result<Uefi, FirmwareError>,
}

impl Firmwares {
    /// Reads those in a directory.
    pub(super) fn read(directory: &Path) -> Self {
        Self {
            plain: Uefi::read(directory).map_err(|source| FirmwareError { kind: "UEFI firmware", source }),
            secure: Uefi::read_secure(directory)
                .map_err(|source| FirmwareError { kind: "UEFI firmware with Secure Boot", source }),
        }
    }

    pub(super) fn get(&self, secure_boot: bool) -> Result<&Uefi, &FirmwareError> {
        if secure_boot { &self.secure } else { &self.plain }.as_ref()
    }
}
