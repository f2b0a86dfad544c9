//! The UEFI firmwares of this host: without Secure Boot, and with it.

use std::path::Path;

use pollux_qemu::{Uefi, UefiError};
use pollux_wire::fault::in_words;

/// Each firmware, or the reason why there is none, in words.
pub(super) struct Firmwares {
    plain: Result<Uefi, String>,
    secure: Result<Uefi, String>,
}

impl Firmwares {
    /// Reads those in a directory.
    pub(super) fn read(directory: &Path) -> Self {
        let none = |kind: &str, error: UefiError| {
            format!("there is no {kind}: {}; once it is there, start this node's daemon again", in_words(&error))
        };
        Self {
            plain: Uefi::read(directory).map_err(|error| none("UEFI firmware", error)),
            secure: Uefi::read_secure(directory).map_err(|error| none("UEFI firmware with Secure Boot", error)),
        }
    }

    pub(super) fn get(&self, secure_boot: bool) -> Result<&Uefi, &str> {
        if secure_boot { &self.secure } else { &self.plain }.as_ref().map_err(String::as_str)
    }
}
