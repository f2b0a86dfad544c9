//! Temporarily gives a process CPU priority on a busy host.
//!
//! The kernel divides CPU time between groups first, so a thread's own priority has no effect against another VM. What
//! counts is the VM's control group if it has the `cpu` controller, and otherwise the session's autogroup.

use std::{
    fs::File,
    io::{self, Write as _},
    path::Path,
};

use crate::VmCgroup;

/// The usual value of a control group's `cpu.weight`, and ten times that share.
const WEIGHT: CpuBoostLevels = CpuBoostLevels { normal: "100", boosted: "1000" };
/// The same as the nice value of a session's group.
const NICE: CpuBoostLevels = CpuBoostLevels { normal: "0", boosted: "-10" };

#[derive(Debug, Clone, Copy)]
struct CpuBoostLevels {
    normal: &'static str,
    boosted: &'static str,
}

/// Ten times the normal CPU share, until dropped. Costs others nothing while the process sleeps.
#[derive(Debug)]
pub struct CpuBoost {
    /// Kept open, so that it never means another process or group of the same name.
    file: File,
    normal: &'static str,
}

impl CpuBoost {
    /// Gives it to the process `pid`, which is alone in its `group` and in its session.
    ///
    /// # Errors
    /// The kernel has neither kind of group, or this process may not.
    pub fn apply(group: Option<&VmCgroup>, pid: i32) -> io::Result<Self> {
        match group.map(|group| group.path.join("cpu.weight")).filter(|weight| weight.exists()) {
            Some(weight) => Self::write(&weight, WEIGHT),
            None => Self::write(format!("/proc/{pid}/autogroup").as_ref(), NICE),
        }
    }

    fn write(path: &Path, CpuBoostLevels { normal, boosted }: CpuBoostLevels) -> io::Result<Self> {
        let mut file = File::options().write(true).open(path)?;
        file.write_all(boosted.as_bytes())?;
        Ok(Self { file, normal })
    }
}

impl Drop for CpuBoost {
    fn drop(&mut self) {
        if let Err(error) = self.file.write_all(self.normal.as_bytes()) {
            tracing::debug!(%error, "a process exited before its CPU boost ended");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        io::{BufRead as _, BufReader},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn session_is_boosted_until_drop() {
        if !rustix::process::geteuid().is_root() || !Path::new("/proc/self/autogroup").exists() {
            return eprintln!("skipped: it needs root, and a kernel with a group for each session");
        }
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", "echo; read line"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let pid = child.id().cast_signed();
        let nice = || fs::read_to_string(format!("/proc/{pid}/autogroup")).unwrap();

        let boost = CpuBoost::apply(None, pid).unwrap();
        assert!(nice().ends_with("nice -10\n"), "{}", nice());
        drop(boost);
        assert!(nice().ends_with("nice 0\n"), "{}", nice());
        child.wait().unwrap();
    }
}
