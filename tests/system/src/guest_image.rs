//! The boot files of the test guests, built by the project.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Options of the test guests' kernels. They switch off self-tests, hardening and tracing, which are slow under emulation.
pub const KERNEL_OPTIONS: &str = include_str!("../../../deploy/guest/kernel-options").trim_ascii_end();

/// The boot files of the small guest.
#[derive(Clone, Debug)]
pub struct TestGuestBootFiles {
    pub kernel: PathBuf,
    /// The initial RAM disk.
    pub initrd: PathBuf,
}

impl TestGuestBootFiles {
    /// Builds the image if it is missing or out of date.
    ///
    /// # Panics
    /// If the build fails.
    #[must_use]
    pub fn build() -> Self {
        let guest = repository().join("deploy/guest");
        assert_succeeds(&mut Command::new(guest.join("build")));
        Self { kernel: guest.join("out/vmlinuz"), initrd: guest.join("out/initrd.img") }
    }
}

/// Writes the Debian guest's bootable raw disk to `at`, with extra kernel arguments. The first build takes minutes,
/// later ones seconds.
///
/// # Panics
/// If that fails.
pub fn debian_disk(at: &Path, cmdline: &str) {
    assert_succeeds(Command::new(repository().join("deploy/guest-debian")).arg(at).args(["--append", cmdline]));
}

/// Like [`debian_disk`], for UEFI and without virtio drivers.
///
/// # Panics
/// If that fails.
pub fn debian_disk_without_virtio(at: &Path, cmdline: &str) {
    assert_succeeds(Command::new(repository().join("deploy/guest-debian")).arg(at).args([
        "--no-virtio",
        "--append",
        cmdline,
    ]));
}

/// Writes a raw UEFI boot disk of the small guest to `at`, with extra kernel arguments.
///
/// # Panics
/// If that fails.
pub fn uefi_disk(at: &Path, cmdline: &str) {
    assert_succeeds(Command::new(repository().join("deploy/guest/esp")).arg(at).args(["--append", cmdline]));
}

/// Puts a raw disk there with Debian's signed loaders, which wait at GRUB's command line.
///
/// # Panics
/// If they cannot be downloaded, or it cannot be put there.
pub fn signed_disk(at: &Path) {
    assert_succeeds(Command::new(repository().join("deploy/guest/signed")).arg(at));
}

/// Puts an ISO image of Debian's installer there, which asks on the serial console.
///
/// # Panics
/// If it cannot be downloaded, or not be put there.
pub fn installer_iso(at: &Path) {
    assert_succeeds(Command::new(repository().join("deploy/guest/installer")).arg(at));
}

/// Puts an ISO image there that boots into GRUB's command line, and has `this is NAME` in its file `/name`.
///
/// # Panics
/// If it cannot be put there.
pub fn grub_iso(at: &Path, name: &str) {
    assert_succeeds(Command::new(repository().join("deploy/guest/iso")).arg(at).arg(name));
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
        let result = command.output();
        assert!(result.as_ref().is_ok_and(|result| result.status.success()), "{command:?} failed: {result:?}");
    }
}

/// Runs a program with the test's own output streams.
///
/// # Panics
/// If it fails.
#[track_caller]
pub fn assert_succeeds(command: &mut Command) {
    let status = command.status();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{command:?} failed: {status:?}");
}

/// The top of the checkout.
#[must_use]
pub fn repository() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap_or(here).to_owned()
}
