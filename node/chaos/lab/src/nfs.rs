//! A real NFS server for a lab: NFS-Ganesha, in a namespace of its own on the cluster network.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    error::LabError,
    external_programs::run_with_input,
    process_identity::PidWithStartTime,
    resource_names::{LabName, NFS, NFS_ADDRESS},
    storage_host::{self, StorageHost},
};

/// The size of the exported file system's sparse file.
const DISK_SIZE: &str = "16G";
const PROGRAMS: [(&str, &str); 2] = [("ganesha.nfsd", "nfs-ganesha-vfs"), ("mkfs.xfs", "xfsprogs")];
const START_TIMEOUT: Duration = Duration::from_secs(20);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// It runs in a mount namespace of its own, so the export is mounted for as long as that has a process. An empty /run
/// keeps the server away from this machine's rpcbind, but may hide the working directory.
const MOUNT_SCRIPT: &str = r#"set -e
mount -t tmpfs none /run
mkdir -p /run/ganesha /run/rpcbind "$PWD"
mount --no-canonicalize --bind . "$PWD"
cd "$PWD"
mount -o loop disk export
exec sleep infinity"#;

/// A lab's NFS server. It ends with the lab.
#[derive(Debug)]
pub struct LabNfs {
    host: StorageHost,
    /// It keeps the export mounted while the server restarts.
    mount_holder: PidWithStartTime,
    server: Option<PidWithStartTime>,
}

impl LabNfs {
    /// Starts a server that exports an empty XFS. It returns once that can be used.
    pub(crate) fn start(lab: &LabName, lab_dir: &Path) -> Result<Self, LabError> {
        let host = StorageHost::create(lab, lab_dir, (NFS, NFS_ADDRESS), &PROGRAMS)?;
        for line in ["mkdir export state", &format!("truncate -s {DISK_SIZE} disk"), "mkfs.xfs -q disk"] {
            run_with_input(&mut host.command(line), "")?;
        }
        let mount_holder = host.spawn(host.command("setsid unshare --mount sh -c").arg(MOUNT_SCRIPT))?;
        let name = format!("/proc/{}/comm", mount_holder.pid);
        let mut nfs = Self { host, mount_holder, server: None };
        nfs.wait_until("mount", || fs::read_to_string(&name).is_ok_and(|name| name.trim() == "sleep"))?;

        nfs.write_configuration("4")?;
        nfs.start_server()?;
        Ok(nfs)
    }

    /// The URL of its export, as `pool add` takes it.
    #[must_use]
    pub fn url(&self) -> String {
        format!("nfs://{NFS_ADDRESS}/vms")
    }

    /// The exported directory, as this machine's programs can reach it.
    #[must_use]
    pub fn export(&self) -> PathBuf {
        format!("/proc/{}/cwd/export", self.mount_holder.pid).into()
    }

    /// Runs a program in the server's network namespace, and returns its output. Spaces separate the arguments.
    ///
    /// # Errors
    /// It fails.
    pub fn run(&self, line: &str) -> Result<String, LabError> {
        run_with_input(&mut self.host.command(line), "")
    }

    /// Kills the server, and waits for it to exit.
    ///
    /// # Errors
    /// It does not exit.
    pub fn kill_server(&mut self) -> Result<(), LabError> {
        self.server.take().map_or(Ok(()), storage_host::kill)
    }

    /// Starts the server, and waits until it listens.
    ///
    /// # Errors
    /// It does not start.
    pub fn start_server(&mut self) -> Result<(), LabError> {
        let mut command = self.daemon("ganesha.nfsd -F -L STDERR -p /run/ganesha/pid -f");
        self.server = Some(self.host.spawn(command.arg(self.configuration()))?);
        self.wait_until("ganesha.nfsd", || self.listens_on(2049))
    }

    /// Restarts the server so that it also speaks NFS 3, which QEMU's own client needs.
    ///
    /// # Errors
    /// It does not start.
    pub fn enable_version_3(&mut self) -> Result<(), LabError> {
        self.kill_server()?;
        self.host.spawn(&mut self.daemon("rpcbind -f"))?;
        self.wait_until("rpcbind", || self.listens_on(111))?;
        self.write_configuration("3, 4")?;
        self.start_server()
    }

    fn daemon(&self, line: &str) -> Command {
        self.host.command(&format!("setsid nsenter --mount --target {} {line}", self.mount_holder.pid))
    }

    fn listens_on(&self, port: u16) -> bool {
        self.run(&format!("ss -Hltn sport = {port}")).is_ok_and(|found| !found.is_empty())
    }

    /// Stops the server's process, or lets it continue. Its connections stay open.
    pub fn set_hung(&self, is_hung: bool) {
        if let Some(server) = self.server {
            server.signal(if is_hung { Signal::STOP } else { Signal::CONT });
        }
    }

    /// Silently drops the traffic between the server and these nodes, and no others.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn cut_off(&self, nodes: &[&str]) -> Result<(), LabError> {
        self.host.cut_off(nodes)
    }

    /// Its configuration file, which it reads when it starts.
    #[must_use]
    pub fn configuration(&self) -> PathBuf {
        self.host.dir.join("ganesha.conf")
    }

    fn write_configuration(&self, protocols: &str) -> Result<(), LabError> {
        let dir = self.host.dir.display();
        let configuration = format!(
            r#"NFS_CORE_PARAM {{
    Protocols = {protocols}; Mount_Path_Pseudo = true; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false;
}}
NFS_KRB5 {{ Active_krb5 = false; }}
NFSv4 {{ Minor_Versions = 1, 2; RecoveryRoot = "{dir}/state"; Only_Numeric_Owners = true; DomainName = lab; }}
EXPORT {{
    Export_Id = 1; Path = "{dir}/export"; Pseudo = /vms; Access_Type = RW; Squash = No_Root_Squash; SecType = sys;
    FSAL {{ Name = VFS; }}
}}
"#
        );
        fs::write(self.configuration(), configuration).map_err(LabError::io("writing ganesha.conf"))
    }

    fn wait_until(&self, command: &str, is_ready: impl Fn() -> bool) -> Result<(), LabError> {
        let deadline = Instant::now() + START_TIMEOUT;
        while !is_ready() {
            if Instant::now() > deadline {
                let log = fs::read_to_string(self.host.dir.join(format!("{NFS}.log"))).unwrap_or_default();
                let stderr = log.lines().last().unwrap_or_default().to_owned();
                return Err(LabError::Command { command: command.into(), status: "timed out".into(), stderr });
            }
            thread::sleep(START_POLL_INTERVAL);
        }
        Ok(())
    }
}
