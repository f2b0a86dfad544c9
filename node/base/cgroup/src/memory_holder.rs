//! Keeps a guest's memory while no daemon runs, in a process that only holds the file open (safety rule 22).
//!
//! ```text
//!   CGROUP2 MOUNT / NODE / kept-12 / cgroup.procs     its PID, through which the next daemon opens the same file
//! ```
//! The process is outside the daemon's own group, so stopping the service does not kill it. It exits after a timeout,
//! so that a daemon that never returns does not leak the memory. For a [`RetainedMemoryHolder`] the timeout starts when
//! the daemon exits, even without warning.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::{self, PipeWriter},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::{CgroupError, VmCgroup, VmCgroupTree};

/// The program that keeps a file open: any that does not read its standard input.
#[derive(Debug, Clone)]
pub struct MemoryHolderCommand {
    pub program: PathBuf,
    pub arguments: Vec<OsString>,
}

/// A process that holds a memory file and its metadata open while this value exists, and for some time after this
/// process exits.
#[derive(Debug)]
pub struct RetainedMemoryHolder {
    process: Child,
    group: VmCgroup,
    /// The process reads the other end.
    _alive: PipeWriter,
}

impl RetainedMemoryHolder {
    /// Ends the process now. Blocks.
    ///
    /// # Errors
    /// It survives the kill.
    pub fn stop(mut self) -> Result<(), CgroupError> {
        self.group.destroy()?;
        self.process.wait().map(drop).map_err(|source| self.group.io_error("wait for the process of", source))
    }
}

impl VmCgroup {
    /// Starts the only process of this group.
    fn start(&self, command: &mut Command) -> Result<Child, CgroupError> {
        crate::create(&self.path)?;
        let started = command.current_dir("/").process_group(0).spawn();
        let mut process = started.map_err(|source| self.io_error("start a process for", source))?;
        if let Err(error) = self.add(process.id()) {
            // It is not reaped yet, so its PID cannot have been reused.
            let _ = process.kill();
            let _ = process.wait();
            let _ = self.destroy();
            return Err(error);
        }
        Ok(process)
    }

    /// Opens the file that its process has under this number.
    fn open_fd(&self, number: u8) -> Result<File, CgroupError> {
        let held = || {
            let processes = fs::read_to_string(self.procs())?;
            let process = processes.lines().next().ok_or_else(|| io::Error::other("no process is left there"))?;
            OpenOptions::new().read(true).write(true).open(format!("/proc/{process}/fd/{number}"))
        };
        held().map_err(|source| self.io_error("find the file that is kept open in", source))
    }
}

impl VmCgroupTree {
    /// Keeps `memory` open under that name, even if this process ends. Blocks.
    ///
    /// # Errors
    /// The process could not be started, or not moved to its group; then nothing is kept.
    pub fn hold(&self, name: &str, memory: OwnedFd, holder: &MemoryHolderCommand) -> Result<(), CgroupError> {
        let mut command = Command::new(&holder.program);
        command.args(&holder.arguments).stdin(memory).stdout(Stdio::null()).stderr(Stdio::null());
        self.holder_group(name).start(&mut command).map(drop)
    }

    /// Keeps `memory` and `metadata` open under that name, until `after` this process has exited. Replaces whatever had
    /// the name. Blocks.
    ///
    /// # Errors
    /// As [`Self::hold`].
    pub fn watch(
        &self,
        name: &str,
        memory: OwnedFd,
        metadata: OwnedFd,
        after: Duration,
    ) -> Result<RetainedMemoryHolder, CgroupError> {
        let group = self.holder_group(name);
        group.destroy()?;
        // Nothing is written to this pipe. The script's `read` returns when `alive` closes, at the latest when this
        // process exits.
        let (alive_reader, alive) = io::pipe().map_err(|source| group.io_error("create a pipe for", source))?;

        // The script gets its files as standard streams, and moves them: the pipe to 3, memory to 4, metadata to 5.
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec 3<&2 2>/dev/null 4<&0 5>&1 >/dev/null; read -r _ <&3; exec sleep "$0""#]);
        command.arg(after.as_secs().to_string());
        command.stdin(memory).stdout(metadata).stderr(alive_reader);
        let process = group.start(&mut command)?;
        Ok(RetainedMemoryHolder { process, group, _alive: alive })
    }

    /// Opens the memory that is kept under that name.
    ///
    /// # Errors
    /// There is none.
    pub fn open_held(&self, name: &str) -> Result<File, CgroupError> {
        self.holder_group(name).open_fd(0)
    }

    /// Opens the memory and metadata that a [`RetainedMemoryHolder`] keeps under that name.
    ///
    /// # Errors
    /// There is none.
    pub fn open_watched(&self, name: &str) -> Result<(File, File), CgroupError> {
        let group = self.holder_group(name);
        // These are the numbers to which the script in `watch` moves them.
        let memory = group.open_fd(4)?;
        let metadata = group.open_fd(5)?;
        Ok((memory, metadata))
    }

    /// Ends the process that keeps the file open. Blocks.
    ///
    /// # Errors
    /// The process survives the kill.
    pub fn release(&self, name: &str) -> Result<(), CgroupError> {
        self.holder_group(name).destroy()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek, Write};

    use super::*;

    /// A node's groups on this host, gone with the test. `None`: this host has none, or not for this user.
    fn groups(name: &str) -> Option<(String, VmCgroupTree)> {
        let node = format!("pollux-test-{name}-{}", std::process::id());
        VmCgroupTree::open(&node).ok().map(|groups| (node, groups))
    }

    #[test]
    fn a_group_whose_process_was_killed_is_not_frozen() {
        let Some((_, groups)) = groups("frozen") else { return };
        let group = groups.holder_group("sleeper");
        let mut process = group.start(Command::new("sleep").arg("60")).unwrap();
        assert!(!group.is_frozen().unwrap());
        group.freeze(Duration::from_secs(10)).unwrap();
        assert!(group.is_frozen().unwrap());
        process.kill().unwrap();
        process.wait().unwrap();
        assert!(!group.is_frozen().unwrap());
        group.destroy().unwrap();
        groups.close();
    }

    #[test]
    fn held_file_survives_daemon_start_until_released() {
        let Some((node, groups)) = groups("holds") else { return };
        let holder = MemoryHolderCommand { program: "sleep".into(), arguments: vec!["60".into()] };
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"what the guest remembers").unwrap();
        groups.hold("vm-7", file.into(), &holder).unwrap();

        // This kills everything else that an earlier incarnation left.
        let next = VmCgroupTree::open(&node).unwrap();
        let mut kept = next.open_held("vm-7").unwrap();
        let mut text = String::new();
        kept.rewind().unwrap();
        kept.read_to_string(&mut text).unwrap();
        assert_eq!(text, "what the guest remembers");
        assert!(next.open_held("vm-8").unwrap_err().to_string().contains("kept-vm-8"));

        next.release("vm-7").unwrap();
        next.release("vm-7").unwrap();
        assert!(next.open_held("vm-7").is_err());
        next.close();
    }

    fn wait_until(mut condition: impl FnMut() -> bool) {
        let deadline = std::time::Instant::now() + Duration::from_secs(10);
        while !condition() {
            assert!(std::time::Instant::now() < deadline, "timed out");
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
            let (memory, metadata) = groups.open_watched("copy").ok()?;
            Some([memory, metadata].map(|file| io::read_to_string(file).unwrap()))
        };
        let RetainedMemoryHolder { mut process, _alive: alive, .. } =
            groups.watch("copy", with("memory"), with("note"), Duration::from_secs(2)).unwrap();
        wait_until(|| texts().is_some());
        drop(alive);
        wait_until(|| fs::read_to_string(format!("/proc/{}/comm", process.id())).unwrap() == "sleep\n");
        assert_eq!(texts().unwrap(), ["memory", "note"]);
        assert!(process.wait().unwrap().success());
        assert_eq!(texts(), None);

        groups.watch("copy", with(""), with(""), Duration::from_secs(60)).unwrap().stop().unwrap();
        assert!(groups.held_names().is_empty());
        groups.close();
    }

    #[test]
    fn a_holder_that_has_ended_holds_nothing() {
        let Some((_, groups)) = groups("ended") else { return };
        let holder = MemoryHolderCommand { program: "true".into(), arguments: vec![] };
        // It may be gone before it is in its group.
        let held = groups.hold("vm-7", tempfile::tempfile().unwrap().into(), &holder);
        wait_until(|| held.is_err() || groups.open_held("vm-7").is_err());
        groups.release("vm-7").unwrap();
        groups.close();
    }
}
