//! UEFI firmware: the code that a host has, and the initial content of its variables.
//!
//! Read once, when the daemon starts, into a sealed memory file that every QEMU inherits. So the build that other nodes
//! are told stays right if the package is upgraded under a running daemon. The variables of each VM are on a volume of
//! their own ([`crate::UefiFlashDevices`]).

use std::{
    fs::File,
    io::{self, Read as _},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use aws_lc_rs::digest;
use bytes::Bytes;

use crate::{
    boot_files::sealed_memfd, firmware_descriptors, secure_boot::with_certificates,
    uefi_boot_entries::with_boot_entries,
};

/// The directory of Debian's package `ovmf`.
const DEFAULT_DIRECTORY: &str = "/usr/share/OVMF";
/// The code, and the variables of a new machine, as Debian's package `ovmf` names them: 4 MiB in all.
const CODE: &str = "OVMF_CODE_4M.fd";
const VARIABLES: &str = "OVMF_VARS_4M.fd";
/// The same with Secure Boot and Microsoft's keys. This code needs a machine with system management mode.
const SECURE_CODE: &str = "OVMF_CODE_4M.secboot.fd";
const SECURE_VARIABLES: &str = "OVMF_VARS_4M.ms.fd";

/// Maximum size of a firmware, 8 MiB: QEMU maps no more.
const FIRMWARE_BYTES_MAX: u64 = 8 << 20;
/// Unit in which flash is mapped, in bytes.
const FLASH_BLOCK_BYTES: usize = 4096;
/// Length of the digest that is reported, in bytes: enough to distinguish builds.
const BUILD_ID_BYTES: usize = 8;

/// Offset of the four bytes that identify a firmware volume, such as the variables; and those bytes.
const MAGIC_AT: usize = 40;
const MAGIC: &[u8] = b"_FVH";

/// A firmware that guests can boot from.
#[derive(Debug)]
pub struct InstalledUefiFirmware {
    code: OwnedFd,
    variables: Bytes,
    build_id: String,
}

/// No firmware can be used.
#[derive(Debug, thiserror::Error)]
pub enum UefiError {
    /// A file of it cannot be read.
    #[error("cannot read `{}` ({source}), a file of the package ovmf", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A file of it has the wrong content.
    #[error("`{}` is not UEFI firmware: {why}", path.display())]
    Invalid { path: PathBuf, why: &'static str },
}

impl InstalledUefiFirmware {
    /// Reads the firmware in a directory.
    ///
    /// # Errors
    /// See [`UefiError`].
    pub fn read(directory: &Path) -> Result<Self, UefiError> {
        let (code_path, variables_path) = locate(directory, false);
        let code = read_image(&code_path)?;
        let variables = read_variables(&variables_path)?;
        Self::new(&code, code_path, &variables)
    }

    /// The same for the firmware with Secure Boot.
    ///
    /// # Errors
    /// See [`UefiError`].
    pub fn read_secure(directory: &Path) -> Result<Self, UefiError> {
        let (code_path, variables_path) = locate(directory, true);
        let code = read_image(&code_path)?;
        let variables = read_variables(&variables_path)?;
        let Some(enrolled) = with_certificates(&variables) else {
            return Err(UefiError::Invalid { path: variables_path, why: "it holds no keys for Secure Boot" });
        };
        Self::new(&code, code_path, &enrolled)
    }

    fn new(code_bytes: &[u8], code_path: PathBuf, variables: &[u8]) -> Result<Self, UefiError> {
        let mut both = digest::Context::new(&digest::SHA256);
        both.update(code_bytes);
        both.update(variables);
        let build_id = both.finish().as_ref()[..BUILD_ID_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();
        let code =
            sealed_memfd("pollux-uefi", code_bytes).map_err(|source| UefiError::Read { path: code_path, source })?;
        Ok(Self { code, variables: Bytes::copy_from_slice(variables), build_id })
    }

    /// Identifies the firmware, to compare hosts: part of a digest of code and variables.
    #[must_use]
    pub fn build_id(&self) -> &str {
        &self.build_id
    }

    /// The variables of a new machine; those of every machine have this length.
    #[must_use]
    pub fn variables(&self) -> Bytes {
        self.variables.clone()
    }

    /// The variables of an imported machine, with fallback boot entries. `None`: they cannot be added to this
    /// firmware's.
    #[must_use]
    pub fn variables_for_import(&self) -> Option<Vec<u8>> {
        with_boot_entries(&self.variables)
    }

    /// The code, for a machine.
    ///
    /// # Errors
    /// The process has no descriptor left.
    pub fn code(&self) -> io::Result<OwnedFd> {
        self.code.try_clone()
    }
}

/// The paths of the code and the variables. If the default directory lacks them, the host's descriptors name them.
fn locate(directory: &Path, secure_boot: bool) -> (PathBuf, PathBuf) {
    let (code, variables) = if secure_boot { (SECURE_CODE, SECURE_VARIABLES) } else { (CODE, VARIABLES) };
    let code = directory.join(code);
    let variables = directory.join(variables);
    if code.exists() || directory != Path::new(DEFAULT_DIRECTORY) {
        return (code, variables);
    }
    firmware_descriptors::find(Path::new(firmware_descriptors::DESCRIPTORS), secure_boot).unwrap_or((code, variables))
}

/// Tells whether these bytes begin like the variables of a firmware.
#[must_use]
pub fn is_variable_store(bytes: &[u8]) -> bool {
    bytes.get(MAGIC_AT..).is_some_and(|rest| rest.starts_with(MAGIC))
}

fn read_variables(path: &Path) -> Result<Vec<u8>, UefiError> {
    let bytes = read_image(path)?;
    if is_variable_store(&bytes) {
        Ok(bytes)
    } else {
        Err(UefiError::Invalid { path: path.to_owned(), why: "it holds no variables" })
    }
}

fn read_image(path: &Path) -> Result<Vec<u8>, UefiError> {
    let read = || {
        let mut bytes = Vec::new();
        File::open(path)?.take(FIRMWARE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().map_err(|source| UefiError::Read { path: path.to_owned(), source })?;
    let invalid = |why| Err(UefiError::Invalid { path: path.to_owned(), why });
    match bytes.len() {
        0 => invalid("it is empty"),
        length if length as u64 > FIRMWARE_BYTES_MAX => invalid("it is larger than 8 MiB"),
        length if !length.is_multiple_of(FLASH_BLOCK_BYTES) => invalid("its size is not a multiple of 4 KiB"),
        _ => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Variables of so many bytes.
    fn variables(bytes: usize) -> Vec<u8> {
        let mut variables = vec![0xff; bytes];
        variables[MAGIC_AT..MAGIC_AT + MAGIC.len()].copy_from_slice(MAGIC);
        variables
    }

    fn host(code: &[u8], variables: &[u8]) -> (tempfile::TempDir, Result<InstalledUefiFirmware, UefiError>) {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(CODE), code).unwrap();
        std::fs::write(directory.path().join(VARIABLES), variables).unwrap();
        let read = InstalledUefiFirmware::read(directory.path());
        (directory, read)
    }

    #[test]
    fn build_id_covers_code_and_variables() {
        let build = |code: u8| host(&[code; 8192], &variables(4096)).1.unwrap().build_id().to_owned();
        assert_eq!(build(1), build(1));
        assert_ne!(build(1), build(2));
        let (_, other) = host(&[1; 8192], &variables(8192));
        assert_ne!(build(1), other.unwrap().build_id(), "other variables at first");
    }

    #[test]
    fn loaded_firmware_survives_file_changes() {
        let (directory, uefi) = host(&[1; 8192], &variables(4096));
        let uefi = uefi.unwrap();
        std::fs::write(directory.path().join(CODE), [2; 8192]).unwrap();
        let mut code = Vec::new();
        let mut file = File::from(uefi.code().unwrap());
        std::io::Seek::rewind(&mut file).unwrap();
        file.read_to_end(&mut code).unwrap();
        assert_eq!(code, [1; 8192]);
        assert!(File::from(uefi.code().unwrap()).write_all(&[3]).is_err(), "nobody can change it");
        assert_eq!(uefi.variables().len(), 4096);
    }

    #[test]
    fn invalid_firmware_is_reported() {
        let nowhere = InstalledUefiFirmware::read(Path::new("/nonexistent")).unwrap_err().to_string();
        assert!(nowhere.contains("/nonexistent/OVMF_CODE_4M.fd") && nowhere.contains("package ovmf"), "{nowhere}");
        for (code, variables, expected) in [
            (&[][..], &variables(4096)[..], "OVMF_CODE_4M.fd` is not UEFI firmware: it is empty"),
            (&[1; 100], &variables(4096), "not a multiple of 4 KiB"),
            (&[1; 9 << 20], &variables(4096), "larger than 8 MiB"),
            (&[1; 4096], &[0xff; 4096], "OVMF_VARS_4M.fd` is not UEFI firmware: it holds no variables"),
        ] {
            let why = host(code, variables).1.unwrap_err().to_string();
            assert!(why.contains(expected), "{why}");
        }
    }
}
