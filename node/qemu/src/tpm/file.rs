//! The file in which swtpm keeps its state: in memory, so that no key is left on a host's disk.
//!
//! The format is swtpm's linear store (`swtpm_nvstore_linear.h`), in little-endian numbers. Only its first section counts here,
//! the permanent state. That has the same bytes as the file `tpm2-00.permall` of swtpm's directories.
//!
//! ```text
//!   magic: 8 | version: 1 | 0 | header's length: 2 | 15 times (offset: 4 | length: 4 | room: 4) | sections
//! ```

use std::{
    fs::File,
    io::{self, Write as _},
    os::{fd::OwnedFd, unix::fs::FileExt as _},
};

use bytes::Bytes;
use rustix::fs::{MemfdFlags, memfd_create};

/// Magic, version, and the header's length.
const BEGINNING: &[u8; 12] = b"nilmptws\x01\0\xc0\0";
const HEADER_BYTES: u32 = 192;
/// Largest permanent state, in bytes. libtpms has less than 200 KiB of storage.
const STATE_BYTES_MAX: u32 = 256 << 10;

#[derive(Debug)]
pub(super) struct StateFile {
    file: File,
    /// The permanent state when it was read last.
    known: Bytes,
}

impl StateFile {
    /// A file with this permanent state, or an empty one.
    pub(super) fn with(state: Bytes) -> io::Result<Self> {
        let mut file = File::from(memfd_create("pollux-tpm", MemfdFlags::CLOEXEC)?);
        if !state.is_empty() {
            let length = u32::try_from(state.len()).map_err(io::Error::other)?;
            let mut header = [BEGINNING, [HEADER_BYTES, length, length].map(u32::to_le_bytes).as_flattened()].concat();
            header.resize(HEADER_BYTES as usize, 0);
            file.write_all(&[&header, &state[..]].concat())?;
        }
        Ok(Self { file, known: state })
    }

    /// The descriptor for swtpm.
    pub(super) fn share(&self) -> io::Result<OwnedFd> {
        self.file.try_clone().map(OwnedFd::from)
    }

    /// The permanent state, if there is one, and it differs from the last. swtpm must be idle.
    pub(super) fn changed(&mut self) -> io::Result<Option<Bytes>> {
        let mut header = [[0; 4]; 5];
        if self.file.read_at(header.as_flattened_mut(), 0)? == 0 {
            return Ok(None);
        }
        let [.., offset, length] = header.map(u32::from_le_bytes);
        if !header.as_flattened().starts_with(BEGINNING) || length > STATE_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its state has an unknown format"));
        }
        let mut state = vec![0; length as usize];
        self.file.read_exact_at(&mut state, offset.into())?;
        if offset == 0 || state.is_empty() || state == self.known {
            return Ok(None);
        }
        self.known = state.into();
        Ok(Some(self.known.clone()))
    }
}
