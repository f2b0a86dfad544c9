//! Keeps a guest's memory while no daemon runs: a process whose only task is to have the file open (safety rule 22).
//!
//! ```text
//!   CGROUP2 MOUNT / NODE / kept-12 / cgroup.procs     its number, by which the next daemon opens the same file
//! ```
//! The process is outside the daemon's own group, so stopping the daemon's service does not kill it. It ends by itself
//! after some time: otherwise a daemon that never returns would cost its host the memory for ever. For a [`Watcher`] that time begins with
//! the daemon's end, which needs no notice.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::{self, PipeWriter},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::{Group, GroupError, Groups};

/// The program that keeps a file open: any that does not read its standard input.
#[derive(Debug, Clone)]
pub struct Holder {
    /// The program.
    pub program: PathBuf,
    /// Its arguments.
    pub arguments: Vec<OsString>,
}

/// A process that keeps a memory and a note open for as long as this exists, and for some time after the end of this process.
#[derive(Debug)]
pub struct Watcher {
    process: Child,
    group: Group,
    /// The process reads the other end.
    _alive: PipeWriter,
}

impl Watcher {
    /// Ends the process now. Blocks.
    ///
    /// # Errors
    /// It survives the kill.
    pub fn end(mut self) -> Result<(), GroupError> {
        self.group.end()?;
        self.process.wait().map(drop).map_err(|source| self.group.failed("wait for the process of", source))
    }
}

impl Group {
    /// Starts the only process of this group.
    fn start(&self, command: &mut Command) -> Result<Child, GroupError> {
        self.make()?;
        let started = command.current_dir("/").process_group(0).spawn();
        let mut process = started.map_err(|source| self.failed("start a process for", source))?;
        self.write("cgroup.procs", u64::from(process.id())).inspect_err(|_| {
            // It is not reaped yet, so its number is still its own.
            let _ = process.kill();
            let _ = process.wait();
            let _ = self.end();
        })?;
        Ok(process)
    }

    /// Opens the file that its process has under this number.
    fn file(&self, number: u8) -> Result<File, GroupError> {
        let held = || {
            let processes = fs::read_to_string(self.procs())?;
            let process = processes.lines().next().ok_or_else(|| io::Error::other("no process is left there"))?;
            OpenOptions::new().read(true).write(true).open(format!("/proc/{process}/fd/{number}"))
        };
        held().map_err(|source| self.failed("find the file that is kept open in", source))
    }
}

impl Groups {
    /// Keeps `memory` open under that name, even if this process ends. Blocks.
    ///
    /// # Errors
    /// The process could not be started, or not moved to its group; then nothing is kept.
    pub fn hold(&self, name: &str, memory: OwnedFd, holder: &Holder) -> Result<(), GroupError> {
        let mut command = Command::new(&holder.program);
        command.args(&holder.arguments).stdin(memory).stdout(Stdio::null()).stderr(Stdio::null());
        self.holders(name).start(&mut command).map(drop)
    }

    /// Keeps `memory` and a `note` open under that name, until `after` the end of this process. Replaces whatever had the name. Blocks.
    ///
    /// # Errors
    /// As [`Self::hold`].
    pub fn watch(&self, name: &str, memory: OwnedFd, note: OwnedFd, after: Duration) -> Result<Watcher, GroupError> {
        let group = self.holders(name);
        group.end()?;
        let (end, alive) = io::pipe().map_err(|source| group.failed("make a pipe for", source))?;
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec 3<&2 2>/dev/null 4<&0 5>&1 >/dev/null; read -r _ <&3; exec sleep "$0""#]);
        let process = group.start(command.arg(after.as_secs().to_string()).stdin(memory).stdout(note).stderr(end))?;
        Ok(Watcher { process, group, _alive: alive })
    }

    /// Opens the memory that is kept under that name.
    ///
    /// # Errors
    /// There is none.
    pub fn held(&self, name: &str) -> Result<File, GroupError> {
        self.holders(name).file(0)
    }

    /// Opens the memory and the note that a [`Watcher`] keeps under that name.
    ///
    /// # Errors
    /// There is none.
    pub fn watched(&self, name: &str) -> Result<(File, File), GroupError> {
        let group = self.holders(name);
        Ok((group.file(4)?, group.file(5)?))
    }

    /// Ends the process that keeps the file open. Blocks.
    ///
    /// # Errors
    /// The process survives the kill.
    pub fn let_go(&self, name: &str) -> Result<(), GroupError> {
        self.holders(name).end()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek, Write};

    use super::*;

    /// A node's groups on this host, gone with the test. `None`: this host has none, or not for this user.
    fn groups(name: &str) -> Option<(String, Groups)> {
        let node = format!("pollux-test-{name}-{}", std::process::id());
        Groups::open(&node).ok().map(|groups| (node, groups))
    }

    #[test]
    fn a_group_whose_process_was_killed_is_not_frozen() {
        let Some((_, groups)) = groups("frozen") else { return };
        let group = groups.holders("sleeper");
        let mut process = group.start(Command::new("sleep").arg("60")).unwrap();
        assert!(!group.is_frozen().unwrap());
        group.freeze(Duration::from_secs(10)).unwrap();
        assert!(group.is_frozen().unwrap());
        process.kill().unwrap();
        process.wait().unwrap();
        assert!(!group.is_frozen().unwrap());
        group.end().unwrap();
        groups.close();
    }

    #[test]
    fn a_file_stays_open_until_it_is_let_go_and_survives_the_next_daemons_start() {
        let Some((node, groups)) = groups("holds") else { return };
        let holder = Holder { program: "sleep".into(), arguments: vec!["60".into()] };
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"what the guest remembers").unwrap();
        groups.hold("vm-7", file.into(), &holder).unwrap();

        // Whatever else an earlier life left is killed here.
        let next = Groups::open(&node).unwrap();
        let (mut kept, mut text) = (next.held("vm-7").unwrap(), String::new());
        kept.rewind().unwrap();
        kept.read_to_string(&mut text).unwrap();
        assert_eq!(text, "what the guest remembers");
        assert!(next.held("vm-8").unwrap_err().to_string().contains("kept-vm-8"));

        next.let_go("vm-7").unwrap();
        next.let_go("vm-7").unwrap();
        assert!(next.held("vm-7").is_err());
        next.close();
    }

    fn until(mut is_so: impl FnMut() -> bool) {
        let deadline = std::time::Instant::now() + Duration::from_secs(10);
        while !is_so() {
            assert!(std::time::Instant::now() < deadline, "it is not so");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_watcher_keeps_its_files_until_some_time_after_its_daemon() {
        let Some((_, groups)) = groups("watches") else { return };
        let with = |text: &str| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(text.as_bytes()).unwrap();
            file.into()
        };
        let texts = || {
            let (memory, note) = groups.watched("copy").ok()?;
            Some([memory, note].map(|file| io::read_to_string(file).unwrap()))
        };
        let Watcher { mut process, _alive: alive, .. } =
            groups.watch("copy", with("memory"), with("note"), Duration::from_secs(2)).unwrap();
        until(|| texts().is_some());
        drop(alive);
        until(|| fs::read_to_string(format!("/proc/{}/comm", process.id())).unwrap() == "sleep\n");
        assert_eq!(texts().unwrap(), ["memory", "note"]);
        assert!(process.wait().unwrap().success());
        assert_eq!(texts(), None);

        groups.watch("copy", with(""), with(""), Duration::from_secs(60)).unwrap().end().unwrap();
        assert!(groups.all_held().is_empty());
        groups.close();
    }

    #[test]
    fn a_holder_that_has_ended_holds_nothing() {
        let Some((_, groups)) = groups("ended") else { return };
        let holder = Holder { program: "true".into(), arguments: vec![] };
        // It may be gone before it is in its group.
        let held = groups.hold("vm-7", tempfile::tempfile().unwrap().into(), &holder);
        until(|| held.is_err() || groups.held("vm-7").is_err());
        groups.let_go("vm-7").unwrap();
        groups.close();
    }
}
