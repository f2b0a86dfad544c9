//! The reset of this host by its kernel: the nearest thing to a power cut. Nothing is written out before.
//!
//! The kernel's file for it is a setting of the daemon, and the program has no default for it: a daemon to which nobody
//! named the file cannot write to it. One that knows it still refuses wherever it is not alone with its kernel, as in a lab,
//! and wherever nobody would start it after the boot.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use pollux_api::{ApiError, ErrorCode};

use crate::systemd;

/// The command to the kernel.
const AT_ONCE: &[u8] = b"b";
/// The kernel's setting for such commands: 1 for all of them, or a sum of numbers. This one allows resets.
const SETTING: &str = "/proc/sys/kernel/sysrq";
const ALLOWS_RESETS: u32 = 128;
/// The namespace of the processes of a whole host. The kernel gives it this number, and others to containers.
const PROCESSES_OF_HOST: &str = "pid:[4026531836]";

/// The reason why a host is not reset.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResetError {
    #[error("its daemon was not told how")]
    NoTrigger,
    #[error("it shares its kernel with others, as nodes of a lab and containers do")]
    SharedKernel,
    #[error("nothing would start its daemon after the boot")]
    NoAutostart,
    #[error("its `kernel.sysrq` forbids resets")]
    SysrqDisabled,
    #[error("the kernel did not reset the host")]
    Ignored,
    #[error(transparent)]
    Io(io::Error),
}

/// This daemon's place, as far as it matters for a reset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Place {
    /// The kernel's file.
    trigger: Option<PathBuf>,
    /// Its processes and its network are those of the host.
    is_whole_host: bool,
    /// systemd starts it when the host boots.
    starts_at_boot: bool,
    /// [`SETTING`].
    setting: String,
}

impl Place {
    async fn of(trigger: Option<&Path>) -> Self {
        Self {
            trigger: trigger.map(Path::to_owned),
            is_whole_host: is_whole_host().unwrap_or(false),
            starts_at_boot: systemd::starts_at_boot().await,
            setting: fs::read_to_string(SETTING).unwrap_or_default(),
        }
    }

    /// The kernel's file, if the host may be reset.
    ///
    /// # Errors
    /// The first reason against it, and the remedy.
    fn may_reset(&self) -> Result<&Path, ResetError> {
        let Some(trigger) = &self.trigger else {
            return Err(ResetError::NoTrigger);
        };
        if !self.is_whole_host {
            return Err(ResetError::SharedKernel);
        }
        if !self.starts_at_boot {
            return Err(ResetError::NoAutostart);
        }
        let setting: u32 = self.setting.trim().parse().unwrap_or(0);
        if setting != 1 && setting & ALLOWS_RESETS == 0 {
            return Err(ResetError::SysrqDisabled);
        }
        Ok(trigger)
    }
}

fn is_whole_host() -> io::Result<bool> {
    let [own, first] = ["/proc/self/ns/net", "/proc/1/ns/net"].map(fs::read_link);
    Ok(fs::read_link("/proc/self/ns/pid")?.as_os_str() == PROCESSES_OF_HOST && own? == first?)
}

/// Refuses a reset of the host of node `name` that could not happen, or should not.
pub(super) async fn check(name: &str, trigger: Option<&Path>) -> Result<(), ApiError> {
    let place = Place::of(trigger).await;
    let refused = |why: ResetError| {
        let todo = match why {
            ResetError::NoTrigger => "run it as the package's `pollux.service`, which has `POLLUX_RESET_BY`",
            ResetError::SharedKernel => "choose another fault; `kill` is the nearest",
            ResetError::NoAutostart => {
                "run it as the package's `pollux.service`, and enable that: `systemctl enable pollux`"
            }
            ResetError::SysrqDisabled => "allow them there with `sysctl kernel.sysrq=176`",
            ResetError::Ignored | ResetError::Io(_) => "see the kernel log",
        };
        ApiError::new(ErrorCode::FaultRejected, format!("the host of {name} is not reset on purpose: {why}"))
            .node(name)
            .todo(format!("nothing was done; {todo}"))
    };
    place.may_reset().map(drop).map_err(refused)
}

/// Resets the host, if that is still allowed. Returns only if it has not happened.
pub(super) async fn reset(trigger: Option<&Path>) -> ResetError {
    let place = Place::of(trigger).await;
    match place.may_reset() {
        Ok(trigger) => pull(trigger).err().map_or(ResetError::Ignored, ResetError::Io),
        Err(error) => error,
    }
}

/// Writes the command to the file, which has to be there.
fn pull(trigger: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).open(trigger)?.write_all(AT_ONCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host that may be reset. Its file is that of a test.
    fn place(trigger: &Path) -> Place {
        Place { trigger: Some(trigger.to_owned()), is_whole_host: true, starts_at_boot: true, setting: "438\n".into() }
    }

    fn against(spoil: fn(&mut Place)) -> Option<String> {
        let mut place = place(Path::new("/nonexistent/trigger"));
        spoil(&mut place);
        place.may_reset().err().map(|error| error.to_string())
    }

    #[test]
    fn only_a_whole_host_whose_daemon_was_told_how_is_reset() {
        assert_eq!(against(|_| ()), None);
        assert_eq!(against(|place| place.setting = "1".into()), None);
        assert!(against(|place| place.trigger = None).is_some_and(|why| why.contains("was not told")));
        assert!(against(|place| place.is_whole_host = false).is_some_and(|why| why.contains("lab")));
        assert!(against(|place| place.starts_at_boot = false).is_some_and(|why| why.contains("after the boot")));
        for setting in ["0", "16", ""] {
            let mut place = place(Path::new("/nonexistent/trigger"));
            setting.clone_into(&mut place.setting);
            assert!(place.may_reset().is_err(), "{setting}");
        }
    }

    #[test]
    fn the_command_is_written_to_the_file_that_was_named_and_to_no_other() {
        let dir = tempfile::tempdir().expect("a directory");
        let trigger = dir.path().join("trigger");
        assert!(pull(&trigger).is_err() && !trigger.exists(), "none is made");
        fs::write(&trigger, "").expect("written");
        let place = place(&trigger);
        pull(place.may_reset().expect("it may")).expect("it is there");
        assert_eq!(fs::read(&trigger).expect("read"), AT_ONCE);
    }

    #[tokio::test]
    async fn a_daemon_without_the_file_or_without_systemd_resets_nothing() {
        assert!(check("n1", None).await.is_err_and(|error| error.message.contains("was not told how")));
        let dir = tempfile::tempdir().expect("a directory");
        let trigger = dir.path().join("trigger");
        fs::write(&trigger, "").expect("written");
        // systemd has not started this test.
        assert!(check("n1", Some(&trigger)).await.is_err());
        assert!(!reset(Some(&trigger)).await.to_string().is_empty());
        assert_eq!(fs::read(&trigger).expect("read"), b"", "it was asked all the same");
    }
}
