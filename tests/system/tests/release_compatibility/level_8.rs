//! The objects that clusters have since 0.5.0, as `tests/releases/objects.bash` makes them.

use std::{path::Path, process::Command};

use pollux_lab::{LabStorage, LabStorageKind};
use pollux_system_tests::{TestCluster, assert_succeeds};
use serde::Deserialize;
use serde_json::Value;

use super::{STATE_ROOT, assert_same_list};

/// Their part of `found.json`. Their other fields are compared with the listings of older objects.
#[derive(Deserialize)]
pub(super) struct Level8Objects {
    quotas: Vec<Value>,
}

impl Level8Objects {
    /// Also removes the pool on Ceph from the cluster and from `pools`: its servers are not archived.
    pub(super) fn check_listings(&self, cluster: &TestCluster, pools: &mut Vec<Value>) {
        let quotas: Vec<Value> = cluster.run("n2", "quota list").json();
        assert_eq!(quotas, self.quotas);

        assert_same_list(cluster, "pool list", pools, "place path since");
        let _: Value = cluster.run("n1", "pool remove ceph").json();
        pools.retain(|pool| pool["place"] != "ceph");
    }
}

/// Starts an NFS server with the files that the release has left on its own.
pub(super) fn start_nfs(cluster: &TestCluster) -> LabStorage {
    let storage = LabStorage::start(cluster.lab(), LabStorageKind::Nfs).expect("NFS-Ganesha starts");
    let LabStorage::Nfs(nfs) = &storage else { unreachable!("that kind was asked for") };
    // The files were made on a new XFS too. If only a `.meta` file got its old inode, its replica would look replaced.
    for number in 0..16 {
        std::fs::write(nfs.export().join(format!("placeholder-{number}")), "").expect("the export is writable");
    }
    let files = Path::new(STATE_ROOT).join("n1/nfs-export/.");
    assert_succeeds(Command::new("cp").arg("--archive").arg(files).arg(nfs.export()));
    storage
}
