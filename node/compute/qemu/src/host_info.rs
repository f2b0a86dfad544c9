//! Information about this host's QEMU and CPU, for preflight checks.

use std::{collections::HashSet, fmt, io, path::Path, path::PathBuf, process::Stdio, time::Duration};

use crate::Accelerator;

/// Time within which QEMU must report its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// QEMU did not report its version.
#[derive(Debug, thiserror::Error)]
pub enum QemuVersionError {
    /// It could not be started.
    #[error("cannot run `{}`; is QEMU installed?", binary.display())]
    Run { binary: PathBuf, source: io::Error },
    /// It did not answer in time.
    #[error("`{}` did not report its version within {VERSION_TIMEOUT:?}", binary.display())]
    Timeout { binary: PathBuf },
    /// It is another program.
    #[error("`{}` is not QEMU: it identifies itself as `{output}`", binary.display())]
    NotQemu { binary: PathBuf, output: String },
}

/// The version of a QEMU. The order is that of releases; `build` distinguishes builds of the same release.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct QemuVersion {
    /// 10 in 10.0.2.
    pub major: u32,
    /// 0 in 10.0.2.
    pub minor: u32,
    /// 2 in 10.0.2.
    pub micro: u32,
    /// The distribution's suffix; may be empty.
    pub build: String,
}

impl fmt::Display for QemuVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { major, minor, micro, build } = self;
        write!(f, "{major}.{minor}.{micro}")?;
        if build.is_empty() { Ok(()) } else { write!(f, " ({build})") }
    }
}

impl QemuVersion {
    /// Parses the first line of `--version`.
    fn parse(line: &str) -> Option<Self> {
        let rest = line.strip_prefix("QEMU emulator version ")?;
        let (number, build) = rest.split_once(' ').unwrap_or((rest, ""));
        let mut numbers = number.splitn(3, '.').map(str::parse);
        let mut next = || numbers.next()?.ok();
        let build = build.trim().trim_start_matches('(').trim_end_matches(')').to_owned();
        Some(Self { major: next()?, minor: next()?, micro: next()?, build })
    }
}

/// Asks a QEMU for its version.
///
/// # Errors
/// The program cannot be started, does not answer, or is not QEMU.
pub async fn qemu_version(binary: &Path) -> Result<QemuVersion, QemuVersionError> {
    let run = |source| QemuVersionError::Run { binary: binary.to_owned(), source };
    let mut command = tokio::process::Command::new(binary);
    command.arg("--version").stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let timed_out = |_| QemuVersionError::Timeout { binary: binary.to_owned() };
    let output = tokio::time::timeout(VERSION_TIMEOUT, command.output()).await.map_err(timed_out)?.map_err(run)?;
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().next().unwrap_or_default();
    QemuVersion::parse(line)
        .ok_or_else(|| QemuVersionError::NotQemu { binary: binary.to_owned(), output: line.to_owned() })
}

/// Tells whether KVM works here: `/dev/kvm` opens *and* the processor has the flag for virtualisation. Some hosts offer
/// the device without the processor's support.
#[must_use]
pub fn kvm_usable() -> bool {
    let opens = std::fs::OpenOptions::new().read(true).write(true).open("/dev/kvm").is_ok();
    opens && std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|cpuinfo| has_virtualisation(&cpuinfo))
}

/// Flags of `/proc/cpuinfo` that the levels of x86-64 require, from level 2 on; each level also requires those of the
/// levels before it.
const LEVELS: [&[&str]; 2] = [
    &["cx16", "lahf_lm", "popcnt", "sse4_1", "sse4_2", "ssse3", "aes", "pclmulqdq"],
    &["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "rdrand", "xsave", "xsaveopt"],
];

/// The level of x86-64 available to guests: the host's own under KVM; under TCG the level that QEMU emulates since 7.2.
#[must_use]
pub fn x86_64_level(accelerator: Accelerator) -> u8 {
    match accelerator {
        Accelerator::Kvm => std::fs::read_to_string("/proc/cpuinfo").map_or(1, |cpuinfo| level_of(&cpuinfo)),
        Accelerator::Tcg => 3,
    }
}

fn level_of(cpuinfo: &str) -> u8 {
    let flags: HashSet<&str> = flags(cpuinfo).collect();
    let mut level = 1;
    for required in LEVELS {
        if !required.iter().all(|flag| flags.contains(flag)) {
            break;
        }
        level += 1;
    }
    level
}

/// The frequency of the processors' time stamp counter in kHz, and whether KVM can scale it for a guest. `None`: KVM
/// does not report it.
#[must_use]
pub fn tsc() -> Option<(u32, bool)> {
    let kvm = kvm_ioctls::Kvm::new().ok()?;
    let scales = kvm.check_extension(kvm_ioctls::Cap::TscControl);
    // KVM reports the frequency of a virtual processor, so create one and drop it.
    let khz = kvm.create_vm().ok()?.create_vcpu(0).ok()?.get_tsc_khz().ok()?;
    Some((khz, scales))
}

fn has_virtualisation(cpuinfo: &str) -> bool {
    flags(cpuinfo).any(|flag| flag == "vmx" || flag == "svm")
}

/// The flags of the first processor.
fn flags(cpuinfo: &str) -> impl Iterator<Item = &str> {
    cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default().split_ascii_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_and_ordered() {
        let debian = QemuVersion::parse("QEMU emulator version 7.2.17 (Debian 1:7.2+dfsg-7+deb12u14)").unwrap();
        let plain = QemuVersion::parse("QEMU emulator version 10.0.2").unwrap();
        assert_eq!((debian.major, debian.minor, debian.micro), (7, 2, 17));
        assert_eq!(debian.build, "Debian 1:7.2+dfsg-7+deb12u14");
        assert!(debian < plain && plain.build.is_empty());
        for other in ["", "QEMU emulator version", "QEMU emulator version x.y.z", "bash 5"] {
            assert_eq!(QemuVersion::parse(other), None, "{other}");
        }
    }

    #[test]
    fn virtualisation_needs_exact_cpu_flag() {
        assert!(has_virtualisation("processor: 0\nflags\t\t: fpu svm lm\n"));
        assert!(has_virtualisation("flags : vmx\n"));
        assert!(!has_virtualisation("flags : fpu vmx_extra\nbugs : svm\n"));
    }

    #[test]
    fn a_level_needs_all_of_its_flags_and_the_level_before() {
        let cpuinfo = |levels: &[&[&str]]| format!("flags : fpu {}", levels.concat().join(" "));
        assert_eq!(level_of(&cpuinfo(&[])), 1);
        assert_eq!(level_of(&cpuinfo(&LEVELS[..1])), 2);
        assert_eq!(level_of(&cpuinfo(&LEVELS)), 3);
        assert_eq!(level_of(&cpuinfo(&LEVELS[1..])), 1);
        assert_eq!(level_of(&cpuinfo(&[LEVELS[0], &LEVELS[1][1..]])), 2);
    }

    #[tokio::test]
    async fn missing_or_wrong_binary_is_reported() {
        assert!(matches!(qemu_version(Path::new("/nonexistent/qemu")).await, Err(QemuVersionError::Run { .. })));
        assert!(matches!(qemu_version(Path::new("/bin/cat")).await, Err(QemuVersionError::NotQemu { .. })));
    }
}
