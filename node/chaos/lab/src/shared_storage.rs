//! A lab's Ceph or NFS server, for those that work with either.

use crate::{
    ceph::{CEPH_POOL, LabCeph},
    error::LabError,
    lab::Lab,
    nfs::LabNfs,
};

/// The kinds of shared storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabStorageKind {
    Ceph { osds: u8 },
    Nfs,
}

/// Its processes end with the lab.
#[derive(Debug)]
pub enum LabStorage {
    Ceph(LabCeph),
    Nfs(LabNfs),
}

impl LabStorage {
    /// Starts the servers, and returns once they can be used. A lab can have one of each kind.
    ///
    /// # Errors
    /// They are not installed, or a step fails.
    pub fn start(lab: &Lab, kind: LabStorageKind) -> Result<Self, LabError> {
        match kind {
            LabStorageKind::Ceph { osds } => lab.start_ceph(osds).map(Self::Ceph),
            LabStorageKind::Nfs => lab.start_nfs().map(Self::Nfs),
        }
    }

    /// The arguments of `pollux` that add it as a pool with this name.
    #[must_use]
    pub fn add_command(&self, name: &str) -> Vec<String> {
        let mut command = ["pool", "add", name].map(str::to_owned).to_vec();
        match self {
            Self::Ceph(ceph) => command.extend([
                format!("rbd://{CEPH_POOL}"),
                format!("--conf={}", ceph.conf().display()),
                format!("--keyring={}", ceph.keyring().display()),
            ]),
            Self::Nfs(nfs) => command.push(nfs.url()),
        }
        command
    }

    /// Silently drops the traffic between it and these nodes, and no others.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn cut_off(&self, nodes: &[&str]) -> Result<(), LabError> {
        match self {
            Self::Ceph(ceph) => ceph.cut_off(nodes),
            Self::Nfs(nfs) => nfs.cut_off(nodes),
        }
    }

    /// Kills the NFS server or all OSDs, or starts them again.
    ///
    /// # Errors
    /// One does not exit, or does not start.
    pub fn set_down(&mut self, is_down: bool) -> Result<(), LabError> {
        match (self, is_down) {
            (Self::Ceph(ceph), true) => (0..ceph.osd_count()).try_for_each(|osd| ceph.kill_osd(osd)),
            (Self::Ceph(ceph), false) => (0..ceph.osd_count()).try_for_each(|osd| ceph.start_osd(osd)),
            (Self::Nfs(nfs), true) => nfs.kill_server(),
            (Self::Nfs(nfs), false) => nfs.start_server(),
        }
    }
}
