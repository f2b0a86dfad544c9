//! Freezes a file system, which then blocks all writes like a hung disk.

use std::{
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
};

/// Keeps a file system frozen until it is dropped, or this process dies: writers that wait for a frozen file system
/// cannot be killed.
#[derive(Debug)]
pub struct FrozenFileSystem(Child);

impl FrozenFileSystem {
    #[track_caller]
    pub(crate) fn at(mount_point: &Path) -> Self {
        // From its working directory the shell can thaw it even after the daemon's mount namespace is gone.
        let script = "fsfreeze --freeze . && echo frozen && read -r _; fsfreeze --unfreeze .";
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(mount_point).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = command.spawn().expect("a shell starts");

        let mut line = String::new();
        BufReader::new(shell.stdout.take().expect("it is piped")).read_line(&mut line).expect("it can be read");
        assert_eq!(line, "frozen\n", "{} does not freeze", mount_point.display());
        Self(shell)
    }
}

impl Drop for FrozenFileSystem {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}
