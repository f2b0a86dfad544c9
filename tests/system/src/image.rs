//! The boot files of the test guests, built by the project.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Options of the test guests' kernels. They switch off self-tests, hardening and tracing, which are slow under emulation.
pub const KERNEL_OPTIONS: &str = include_str!("../../../deploy/guest/kernel-options").trim_ascii_end();

/// The boot files of the small guest.
#[derive(Clone, Debug)]
pub struct Image {
    /// The kernel.
    pub kernel: PathBuf,
    /// The initial RAM disk.
    pub initrd: PathBuf,
}

impl Image {
    /// The image as it is to be now: built if it is missing or older than what it is made from, otherwise left alone.
    ///
    /// # Panics
    /// If it cannot be built.
    #[must_use]
    pub fn ready() -> Self {
        let guest = repository().join("deploy/guest");
        let built = Command::new(guest.join("build")).status();
        assert!(built.as_ref().is_ok_and(std::process::ExitStatus::success), "deploy/guest/build failed: {built:?}");
        Self { kernel: guest.join("out/vmlinuz"), initrd: guest.join("out/initrd.img") }
    }
}

/// Puts a raw disk there that the Debian guest boots from by itself, with these words on its kernel's command line. Takes minutes
/// where it was never built before, and seconds afterwards.
///
/// # Panics
/// If it cannot be built, or not be put there.
pub fn debian_disk(at: &Path, words: &str) {
    let made = Command::new(repository().join("deploy/guest-debian")).arg(at).args(["--append", words]).status();
    assert!(made.as_ref().is_ok_and(std::process::ExitStatus::success), "deploy/guest-debian failed: {made:?}");
}

/// Puts a raw disk there that the small guest boots from by UEFI, with these words on its kernel's command line.
///
/// # Panics
/// If it cannot be put there.
pub fn uefi_disk(at: &Path, words: &str) {
    let made = Command::new(repository().join("deploy/guest/esp")).arg(at).args(["--append", words]).status();
    assert!(made.as_ref().is_ok_and(std::process::ExitStatus::success), "deploy/guest/esp failed: {made:?}");
}

/// Puts a raw disk there with Debian's signed loaders, which wait at GRUB's command line.
///
/// # Panics
/// If they cannot be downloaded, or it cannot be put there.
pub fn signed_disk(at: &Path) {
    let made = Command::new(repository().join("deploy/guest/signed")).arg(at).status();
    assert!(made.as_ref().is_ok_and(std::process::ExitStatus::success), "deploy/guest/signed failed: {made:?}");
}

/// Puts an ISO image of Debian's installer there, which asks on the serial console.
///
/// # Panics
/// If it cannot be downloaded, or not be put there.
pub fn installer(at: &Path) {
    let made = Command::new(repository().join("deploy/guest/installer")).arg(at).status();
    assert!(made.as_ref().is_ok_and(std::process::ExitStatus::success), "deploy/guest/installer failed: {made:?}");
}

/// Puts an ISO image there that boots into GRUB's command line, and has `this is NAME` in its file `/name`.
///
/// # Panics
/// If it cannot be put there.
pub fn disc(at: &Path, name: &str) {
    let made = Command::new(repository().join("deploy/guest/disc")).arg(at).arg(name).status();
    assert!(made.as_ref().is_ok_and(std::process::ExitStatus::success), "deploy/guest/disc failed: {made:?}");
}

/// Puts a raw disk there whose file system has Debian's package of this program.
///
/// # Panics
/// If it cannot be made.
pub fn package_disk(at: &Path, program: &Path) {
    let dir = at.with_extension("files");
    let mut package = Command::new(repository().join("deploy/package"));
    // An emulated processor has to unpack it.
    package.arg(&dir).arg("--program").arg(program).env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let mut disk = Command::new("mke2fs");
    disk.args(["-q", "-t", "ext4", "-d"]).arg(&dir).arg(at).arg("512M");
    for mut command in [package, disk] {
        let made = command.output();
        assert!(made.as_ref().is_ok_and(|made| made.status.success()), "{command:?} failed: {made:?}");
    }
}

fn repository() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap_or(here).to_owned()
}
