//! The namespace in which a lab's storage servers of one kind run, on the cluster network.

use std::{
    fs::{self, File},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    error::LabError,
    external_programs::{nft, spawn_error},
    network,
    partition::node_number,
    process_identity::PidWithStartTime,
    resource_names::{self, LabName, MARKER},
};

const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Its processes end with the lab.
#[derive(Debug)]
pub(crate) struct StorageHost {
    lab: LabName,
    name: &'static str,
    /// The working directory of its programs.
    pub(crate) dir: PathBuf,
}

impl StorageHost {
    /// `programs` has the programs that it needs, each with Debian's package.
    pub(crate) fn create(
        lab: &LabName,
        lab_dir: &Path,
        (name, address): (&'static str, Ipv4Addr),
        programs: &[(&str, &'static str)],
    ) -> Result<Self, LabError> {
        for (program, package) in programs {
            if Command::new(program).arg("-h").output().is_err() {
                return Err(LabError::MissingProgram { program: (*program).into(), package });
            }
        }
        let dir = lab_dir.join(name);
        fs::create_dir_all(&dir).map_err(LabError::io(format!("creating {}", dir.display())))?;
        network::add_server(lab, name, address)?;
        Ok(Self { lab: lab.clone(), name, dir })
    }

    /// A command that runs on it. Spaces separate the arguments.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.lab.namespace(self.name)]).args(line.split(' '));
        command.current_dir(&self.dir).env(MARKER, self.lab.as_str());
        command
    }

    /// Starts a daemon. `command` must begin with `setsid`, and end by replacing itself with the daemon.
    pub(crate) fn spawn(&self, command: &mut Command) -> Result<PidWithStartTime, LabError> {
        let log = File::options().create(true).append(true).open(self.dir.join(format!("{}.log", self.name)));
        let log = log.map_err(LabError::io("opening the log of a storage server"))?;
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.map_err(|error| spawn_error(command, error))?;
        let process = i32::try_from(child.id()).ok().and_then(PidWithStartTime::from_pid);
        process.ok_or_else(|| LabError::Command {
            command: format!("{command:?}"),
            status: "exited".into(),
            stderr: String::new(),
        })
    }

    /// Silently drops the traffic between it and these nodes, and no others.
    pub(crate) fn cut_off(&self, nodes: &[&str]) -> Result<(), LabError> {
        let mut rules = String::new();
        for address in nodes.iter().filter_map(|node| node_number(node)).map(resource_names::address) {
            let address = address.ip();
            rules += &format!("add rule inet pollux_lab arriving ip saddr {address} drop\n");
            rules += &format!("add rule inet pollux_lab leaving ip daddr {address} drop\n");
        }
        let script = format!(
            "table inet pollux_lab\ndelete table inet pollux_lab\ntable inet pollux_lab\n\
             add chain inet pollux_lab arriving {{ type filter hook input priority 0; }}\n\
             add chain inet pollux_lab leaving {{ type filter hook output priority 0; }}\n{rules}"
        );
        nft(&self.lab.namespace(self.name), &script)
    }
}

/// Kills a daemon, and waits for it to exit.
pub(crate) fn kill(daemon: PidWithStartTime) -> Result<(), LabError> {
    daemon.signal(Signal::KILL);
    if daemon.wait(Instant::now() + KILL_TIMEOUT) { Ok(()) } else { Err(LabError::Unkillable(vec![daemon.pid])) }
}
