//! Lets a process run before the other work of a busy host, for a while.
//!
//! The kernel shares the processors between groups first, so a thread's own priority counts for nothing against another VM.
//! The group that counts is the VM's control group if that has the controller `cpu`, and otherwise the one that the kernel
//! makes for each session.

use std::{
    fs::File,
    io::{self, Write as _},
    path::Path,
};

use crate::Group;

/// The usual value of a control group's `cpu.weight`, and ten times that share.
const WEIGHT: Values = Values { usual: "100", first: "1000" };
/// The same as the nice value of a session's group.
const NICE: Values = Values { usual: "0", first: "-10" };

#[derive(Debug, Clone, Copy)]
struct Values {
    usual: &'static str,
    first: &'static str,
}

/// Ten times the usual share of the processors, until this is dropped. It takes nothing from anybody while the process sleeps.
#[derive(Debug)]
pub struct Precedence {
    /// Kept open, so that it never means another process or group of the same name.
    file: File,
    usual: &'static str,
}

impl Precedence {
    /// Gives it to the process `pid`, which is alone in its `group` and in its session.
    ///
    /// # Errors
    /// The kernel has neither kind of group, or this process may not.
    pub fn give(group: Option<&Group>, pid: i32) -> io::Result<Self> {
        match group.map(|group| group.path.join("cpu.weight")).filter(|weight| weight.exists()) {
            Some(weight) => Self::by(&weight, WEIGHT),
            None => Self::by(format!("/proc/{pid}/autogroup").as_ref(), NICE),
        }
    }

    fn by(path: &Path, Values { usual, first }: Values) -> io::Result<Self> {
        let mut file = File::options().write(true).open(path)?;
        file.write_all(first.as_bytes())?;
        Ok(Self { file, usual })
    }
}

impl Drop for Precedence {
    fn drop(&mut self) {
        if let Err(error) = self.file.write_all(self.usual.as_bytes()) {
            tracing::debug!(%error, "a process that had precedence has ended");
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
    fn a_session_has_precedence_until_that_is_dropped() {
        if !rustix::process::geteuid().is_root() || !Path::new("/proc/self/autogroup").exists() {
            return eprintln!("skipped: it needs root, and a kernel with a group for each session");
        }
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", "echo; read line"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let pid = child.id().cast_signed();
        let nice = || fs::read_to_string(format!("/proc/{pid}/autogroup")).unwrap();

        let precedence = Precedence::give(None, pid).unwrap();
        assert!(nice().ends_with("nice -10\n"), "{}", nice());
        drop(precedence);
        assert!(nice().ends_with("nice 0\n"), "{}", nice());
        child.wait().unwrap();
    }
}
