//! A host in a lab on which commands run: a node, or the client side of the network.

use std::{
    env, fs,
    fs::File,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};

use crate::{
    error::LabError,
    external_programs,
    resource_names::{LabName, MARKER, NAMESPACES_DIR},
    state_file::LabDaemonProgram,
    vm_cgroups,
};

/// File with extra arguments for a node's daemon, one per line.
const EXTRA_ARGS_FILE: &str = "run.words";

/// A node of a lab, or its `lan` for clients.
#[derive(Debug, Clone)]
pub struct LabNamespaceHost {
    pub(crate) lab: LabName,
    pub(crate) name: String,
    /// A node's directory; clients have none.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) daemon: LabDaemonProgram,
}

/// The output of a command and its exit code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabCommandOutput {
    /// Its exit code; `None` if a signal ended it.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs its arguments in the network namespace `$0`. Entering it remounts `/sys` without the cgroups, so they are
/// bind-mounted via `$1`. The mounts are in a private namespace and disappear with it.
const WITH_CONTROL_GROUPS: &str = r#"
keep=$1; shift
mkdir -p "$keep" && mount --rbind /sys/fs/cgroup "$keep"
exec ip netns exec "$0" sh -c 'mount --rbind "$0" /sys/fs/cgroup; exec "$@"' "$keep" "$@"
"#;

impl LabNamespaceHost {
    /// Its name: `n1`, or `lan`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its network namespace.
    #[must_use]
    pub fn namespace(&self) -> String {
        self.lab.namespace(&self.name)
    }

    /// A node's state directory.
    #[must_use]
    pub fn dir(&self) -> Option<&Path> {
        self.dir.as_deref()
    }

    /// The socket of a node's daemon.
    #[must_use]
    pub fn socket(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join("api.sock"))
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.as_ref().map(|dir| dir.join("daemon.log")).unwrap_or_default()
    }

    /// Sets extra arguments for the node's daemon, from its next start.
    ///
    /// # Errors
    /// They cannot be saved.
    pub fn set_daemon_args(&self, args: &[&str]) -> Result<(), LabError> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let path = dir.join(EXTRA_ARGS_FILE);
        fs::write(&path, args.join("\n")).map_err(LabError::io(format!("writing {}", path.display())))
    }

    /// The daemon's extra arguments, if any.
    pub(crate) fn extra_args(&self) -> Vec<String> {
        let written = self.dir.as_ref().and_then(|dir| fs::read_to_string(dir.join(EXTRA_ARGS_FILE)).ok());
        written.unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// A command that will run here, with the node's directory and its daemon's socket in its environment and `pollux`
    /// in its path. Its standard streams are the caller's to arrange.
    #[must_use]
    pub fn command(&self, argv: &[impl AsRef<std::ffi::OsStr>]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace()]).args(argv);
        self.set_env(&mut command);
        command
    }

    /// A command that runs here, detached from the terminal. It sees the machine's cgroups, like a daemon on a real
    /// host.
    pub(crate) fn detached(&self, argv: &[impl AsRef<std::ffi::OsStr>]) -> Command {
        let mut command = Command::new("setsid");
        command.args(["unshare", "--mount", "sh", "-c", WITH_CONTROL_GROUPS, &self.namespace()]);
        command.arg(self.dir.as_deref().unwrap_or_else(|| Path::new("/run")).join("cgroup")).args(argv);
        self.set_env(&mut command);
        command
    }

    fn set_env(&self, command: &mut Command) {
        command.env(MARKER, self.lab.as_str()).env("POLLUX_LAB_HOST", &self.name);
        command.env("POLLUX_CGROUP", format!("{}{}", vm_cgroups::prefix(&self.lab), self.name));
        // It shares this machine's kernel, so it must not be able to reset it.
        command.env_remove("POLLUX_RESET_BY").env_remove("POLLUX_DIR").env_remove("POLLUX_SOCKET");
        if let Some(dir) = &self.dir
            && let Some(socket) = self.socket()
        {
            command.env("POLLUX_DIR", dir).env("POLLUX_SOCKET", socket);
        }
        if let LabDaemonProgram::Pollux(binary) = &self.daemon
            && let Some(bin_dir) = binary.parent()
            && let Ok(path) =
                env::join_paths([bin_dir.to_owned()].into_iter().chain(env::split_paths(&inherited_path())))
        {
            command.env("PATH", path);
        }
    }

    /// Runs a command here to completion.
    ///
    /// # Errors
    /// The command cannot be started. Its exit code is part of the result.
    pub fn exec(&self, argv: &[impl AsRef<std::ffi::OsStr>]) -> Result<LabCommandOutput, LabError> {
        let mut command = self.command(argv);
        let Output { status, stdout, stderr } =
            command.output().map_err(|error| external_programs::spawn_error(&command, error))?;
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ok(LabCommandOutput { code: status.code(), stdout: text(stdout), stderr: text(stderr) })
    }

    /// Runs `work` on a thread in this host's network namespace. Sockets that it opens stay in that namespace.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub fn in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, LabError> {
        let namespace = self.namespace();
        let failed = || LabError::io(format!("entering the network namespace {namespace}"));
        let file = File::open(Path::new(NAMESPACES_DIR).join(&namespace)).map_err(failed())?;
        let entered = || setns(&file, CloneFlags::CLONE_NEWNET).map_err(|errno| failed()(errno.into()));
        let joined = thread::scope(|scope| scope.spawn(|| entered().map(|()| work())).join());
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// The last lines of the daemon's log.
    #[must_use]
    pub fn log_tail(&self, lines_max: usize) -> String {
        let text = fs::read(self.log()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        if lines.is_empty() {
            "(nothing)".to_owned()
        } else {
            lines[lines.len().saturating_sub(lines_max)..].join("\n")
        }
    }
}

fn inherited_path() -> std::ffi::OsString {
    env::var_os("PATH").unwrap_or_else(|| "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into())
}
