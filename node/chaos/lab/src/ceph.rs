//! A real Ceph for a lab: a monitor, a manager and OSDs on BlueStore, in a namespace of their own on the cluster network.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    error::LabError,
    external_programs::run_with_input,
    process_identity::PidWithStartTime,
    resource_names::{CEPH, CEPH_ADDRESS, LabName},
    storage_host::{self, StorageHost},
};

/// The pool for the lab's volumes, in Ceph's terms.
pub const CEPH_POOL: &str = "vms";
/// The size of each OSD's sparse file, in bytes.
const OSD_BYTES: u64 = 16 << 30;
const FSID: &str = "3f6b1c52-7d0e-4a19-b8c4-92e5d7a01f63";
/// The programs, and Debian's packages with them.
const PROGRAMS: [(&str, &str); 4] =
    [("ceph", "ceph-common"), ("ceph-mon", "ceph-mon"), ("ceph-mgr", "ceph-mgr"), ("ceph-osd", "ceph-osd")];

/// A lab's Ceph. Its processes end with the lab.
#[derive(Debug)]
pub struct LabCeph {
    host: StorageHost,
    osds: Vec<PidWithStartTime>,
}

impl LabCeph {
    /// Starts a Ceph whose pool keeps a copy on each OSD. It returns once the pool can be used.
    pub(crate) fn start(lab: &LabName, lab_dir: &Path, osds: u8) -> Result<Self, LabError> {
        let host = StorageHost::create(lab, lab_dir, (CEPH, CEPH_ADDRESS), &PROGRAMS)?;
        let mut ceph = Self { host, osds: Vec::new() };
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
        self.host.dir.join("ceph.conf")
    }

    /// The keyring of `client.pollux`, which has `profile rbd` and no more.
    #[must_use]
    pub fn keyring(&self) -> PathBuf {
        self.host.dir.join("pollux.keyring")
    }

    /// Runs one of Ceph's programs as the administrator, and returns its output. Spaces separate the arguments.
    ///
    /// # Errors
    /// It fails.
    pub fn run(&self, line: &str) -> Result<String, LabError> {
        run_with_input(&mut self.command(line), "")
    }

    /// The number of its OSDs, whose IDs count from 0.
    #[must_use]
    pub fn osd_count(&self) -> usize {
        self.osds.len()
    }

    /// Kills an OSD, and waits for it to exit.
    ///
    /// # Errors
    /// It does not exit.
    pub fn kill_osd(&self, id: usize) -> Result<(), LabError> {
        storage_host::kill(self.osds[id])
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
        self.host.cut_off(nodes)
    }

    fn write_configuration(&self, osds: u8) -> Result<(), LabError> {
        let dir = self.host.dir.display();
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
        for directory in daemons.map(|name| self.host.dir.join(name)) {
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
        self.host.spawn(&mut self.command(&format!("setsid {line}")))
    }

    /// One of Ceph's programs, as the administrator. Spaces separate the arguments.
    #[must_use]
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.host.command(line);
        command.env("CEPH_CONF", self.conf());
        command
    }
}
