//! A real Ceph for a lab: a monitor, a manager and OSDs on BlueStore, in a namespace of their own on the cluster network.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    error::LabError,
    external_programs::{nft, run_with_input, spawn_error},
    network,
    partition::node_number,
    process_identity::PidWithStartTime,
    resource_names::{self, CEPH, CEPH_ADDRESS, LabName, MARKER},
};

/// The pool for the lab's volumes, in Ceph's terms.
pub const CEPH_POOL: &str = "vms";
/// The size of each OSD's sparse file, in bytes.
const OSD_BYTES: u64 = 16 << 30;
const FSID: &str = "3f6b1c52-7d0e-4a19-b8c4-92e5d7a01f63";
/// The programs, and Debian's packages with them.
const PROGRAMS: [(&str, &str); 4] =
    [("ceph", "ceph-common"), ("ceph-mon", "ceph-mon"), ("ceph-mgr", "ceph-mgr"), ("ceph-osd", "ceph-osd")];
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A lab's Ceph. Its processes end with the lab.
#[derive(Debug)]
pub struct LabCeph {
    lab: LabName,
    dir: PathBuf,
    osds: Vec<PidWithStartTime>,
}

impl LabCeph {
    /// Starts a Ceph whose pool keeps a copy on each OSD. It returns once the pool can be used.
    pub(crate) fn start(lab: &LabName, lab_dir: &Path, osds: u8) -> Result<Self, LabError> {
        for (program, package) in PROGRAMS {
            if Command::new(program).arg("--version").output().is_err() {
                return Err(LabError::MissingProgram { program: program.into(), package });
            }
        }
        let mut ceph = Self { lab: lab.clone(), dir: lab_dir.join(CEPH), osds: Vec::new() };
        network::add_server(lab, CEPH, CEPH_ADDRESS)?;
        ceph.write_configuration(osds)?;
        ceph.write_keys(osds)?;

        ceph.run(&format!("monmaptool --create --fsid {FSID} --addv a [v2:{CEPH_ADDRESS}:3300] monmap"))?;
        ceph.run("ceph-mon -i a --mkfs --monmap monmap --keyring keyring")?;
        ceph.spawn("ceph-mon -i a -f")?;
        ceph.spawn("ceph-mgr -i a -f")?;
        for id in 0..osds {
            let uuid = format!("00000000-0000-4000-8000-{:012x}", id + 1);
            ceph.run(&format!("ceph osd create {uuid}"))?;
            ceph.run(&format!("ceph osd crush add {id} 1.0 root=default"))?;
            ceph.run(&format!("ceph-osd -i {id} --mkfs --osd-uuid {uuid} --no-mon-config"))?;
            let osd = ceph.spawn_osd(id.into())?;
            ceph.osds.push(osd);
        }
        ceph.run(&format!("ceph osd pool create {CEPH_POOL} 8"))?;
        ceph.run(&format!("rbd pool init {CEPH_POOL}"))?;
        Ok(ceph)
    }

    /// Its `ceph.conf`.
    #[must_use]
    pub fn conf(&self) -> PathBuf {
        self.dir.join("ceph.conf")
    }

    /// The keyring of `client.pollux`, which has `profile rbd` and no more.
    #[must_use]
    pub fn keyring(&self) -> PathBuf {
        self.dir.join("pollux.keyring")
    }

    /// Runs one of Ceph's programs as the administrator, and returns its output. Spaces separate the arguments.
    ///
    /// # Errors
    /// It fails.
    pub fn run(&self, line: &str) -> Result<String, LabError> {
        run_with_input(&mut self.command(line), "")
    }

    /// Kills an OSD, and waits for it to exit.
    ///
    /// # Errors
    /// It does not exit.
    pub fn kill_osd(&self, id: usize) -> Result<(), LabError> {
        let osd = self.osds[id];
        osd.signal(Signal::KILL);
        if osd.wait(Instant::now() + KILL_TIMEOUT) { Ok(()) } else { Err(LabError::Unkillable(vec![osd.pid])) }
    }

    /// Starts an OSD again.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start_osd(&mut self, id: usize) -> Result<(), LabError> {
        self.osds[id] = self.spawn_osd(id)?;
        Ok(())
    }

    /// Silently drops the traffic between Ceph and these nodes, and no others.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn cut_off(&self, nodes: &[&str]) -> Result<(), LabError> {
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
        nft(&self.lab.namespace(CEPH), &script)
    }

    fn write_configuration(&self, osds: u8) -> Result<(), LabError> {
        let dir = self.dir.display();
        let configuration = format!(
            "[global]
fsid = {FSID}
mon host = [v2:{CEPH_ADDRESS}:3300]
keyring = {dir}/keyring
run dir = {dir}
crash dir = {dir}
admin socket =
log file =
mon cluster log to file = false
osd pool default size = {osds}
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
[mon]
public addr = {CEPH_ADDRESS}
mon data = {dir}/mon
mon data avail crit = 1
mgr initial modules =
[mgr]
public addr = {CEPH_ADDRESS}
mgr data = {dir}/mgr
[osd]
public addr = {CEPH_ADDRESS}
cluster addr = {CEPH_ADDRESS}
osd data = {dir}/osd-$id
osd memory target = 939524096
osd crush update on start = false
osd class update on start = false
bluestore block size = {OSD_BYTES}
"
        );
        let daemons = ["mon".to_owned(), "mgr".to_owned()].into_iter().chain((0..osds).map(|id| format!("osd-{id}")));
        for directory in daemons.map(|name| self.dir.join(name)) {
            fs::create_dir_all(&directory).map_err(LabError::io(format!("creating {}", directory.display())))?;
        }
        fs::write(self.conf(), configuration).map_err(LabError::io("writing ceph.conf"))
    }

    fn write_keys(&self, osds: u8) -> Result<(), LabError> {
        let add = |keyring: &str, name: &str, on_monitors: &str, on_others: &str| {
            let mut command = self.command(&format!("ceph-authtool {keyring} --gen-key -n {name}"));
            command.args(["--cap", "mon", on_monitors, "--cap", "osd", on_others, "--cap", "mgr", on_others]);
            run_with_input(&mut command, "")
        };
        self.run("ceph-authtool --create-keyring pollux.keyring")?;
        add("pollux.keyring", "client.pollux", "profile rbd", &format!("profile rbd pool={CEPH_POOL}"))?;

        self.run("ceph-authtool --create-keyring keyring --import-keyring pollux.keyring")?;
        add("keyring", "mon.", "allow *", "allow *")?;
        add("keyring", "client.admin", "allow *", "allow *")?;
        add("keyring", "mgr.a", "allow profile mgr", "allow *")?;
        for id in 0..osds {
            add("keyring", &format!("osd.{id}"), "allow profile osd", "allow *")?;
        }
        Ok(())
    }

    fn spawn_osd(&self, id: usize) -> Result<PidWithStartTime, LabError> {
        self.spawn(&format!("ceph-osd -i {id} -f"))
    }

    fn spawn(&self, line: &str) -> Result<PidWithStartTime, LabError> {
        let log = File::options().create(true).append(true).open(self.dir.join("ceph.log"));
        let log = log.map_err(LabError::io("opening ceph.log"))?;
        let mut command = self.command(&format!("setsid {line}"));
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        // `ip netns exec` and `setsid` both exec their command, so this is the daemon's PID.
        let child = child.map_err(|error| spawn_error(&command, error))?;
        let process = i32::try_from(child.id()).ok().and_then(PidWithStartTime::from_pid);
        process.ok_or_else(|| LabError::Command {
            command: line.into(),
            status: "exited".into(),
            stderr: String::new(),
        })
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.lab.namespace(CEPH)]).args(line.split(' '));
        command.current_dir(&self.dir).env("CEPH_CONF", self.conf()).env(MARKER, self.lab.as_str());
        command
    }
}
