//! Daemons in separate processes, which can be killed and restarted. Used for witnesses, which need nothing from their
//! host.

use std::{fs, process::Child};

use crate::harness::{TestCluster, command, wait_for, wait_until};

/// A node's daemon, killed on drop.
pub(crate) struct DaemonProcess {
    child: KillOnDrop,
}

pub(crate) struct KillOnDrop(pub(crate) Child);

impl DaemonProcess {
    /// Starts it, and waits until it answers.
    pub(crate) fn start(cluster: &TestCluster, node: &str) -> Self {
        let dir = cluster.state_dir(node).display().to_string();
        let mut child = KillOnDrop(command(&cluster.socket(node), &["node", "run", "--dir", &dir]).spawn().unwrap());
        let client = cluster.client(node);
        wait_for("the daemon to answer", || {
            assert!(child.0.try_wait().unwrap().is_none(), "{node} does not start");
            cluster.block_on(client.metrics()).map_err(|error| error.to_string())
        });
        Self { child }
    }

    /// The kernel's process state letter: `T` if it is stopped.
    pub(crate) fn state(&self) -> char {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.0.id())).unwrap();
        stat.rsplit(") ").next().and_then(|rest| rest.chars().next()).unwrap()
    }

    /// Waits for it to exit.
    pub(crate) fn wait_exit(mut self) {
        wait_until("the daemon to exit", || self.child.0.try_wait().unwrap(), Option::is_some);
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
