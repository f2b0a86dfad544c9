//! A lab's persistent state: `lab.json` in its directory.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use nix::mount::{MntFlags, umount2};
use serde::{Deserialize, Serialize};

use crate::{
    error::LabError,
    partition::{LabPort, LinkCut},
    process_identity::PidWithStartTime,
    resource_names::{self, LabName},
};

const STATE_FILE: &str = "lab.json";
const VERSION: u8 = 1;

/// The configuration of a lab.
#[derive(Debug, Clone)]
pub struct LabConfig {
    pub name: LabName,
    /// Number of nodes: n1, n2, ...
    pub nodes: u8,
    /// Number of networks between the nodes: 1 or 2.
    pub links: u8,
    /// The program on each.
    pub daemon: LabDaemonProgram,
    /// Directory for its files, by default `/run/pollux-lab/NAME`. Must be empty or absent.
    pub dir: Option<PathBuf>,
}

/// The program on each node of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabDaemonProgram {
    /// This Pollux binary; the nodes form a cluster.
    Pollux(PathBuf),
    /// Any other command, the same on each node: hosts on a network and nothing more.
    Command(Vec<String>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LabState {
    version: u8,
    pub(crate) name: LabName,
    pub(crate) daemon: LabDaemonProgram,
    pub(crate) nodes: Vec<LabNodeRecord>,
    pub(crate) cuts: BTreeSet<LinkCut>,
    #[serde(default)]
    pub(crate) has_second_link: bool,
    #[serde(default)]
    pub(crate) unplugged: BTreeSet<(u8, LabPort)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LabNodeRecord {
    pub(crate) number: u8,
    pub(crate) process: Option<PidWithStartTime>,
    /// Overrides the lab's daemon on this node.
    #[serde(default)]
    pub(crate) daemon: Option<LabDaemonProgram>,
}

impl LabDaemonProgram {
    /// Makes the path absolute, since each daemon runs in its own directory.
    pub(crate) fn canonicalize(self) -> Result<Self, LabError> {
        match self {
            Self::Pollux(binary) => {
                let found = fs::canonicalize(&binary);
                found.map(Self::Pollux).map_err(LabError::io(format!("finding {}", binary.display())))
            }
            Self::Command(_) => Ok(self),
        }
    }
}

impl LabState {
    pub(crate) fn new(config: &LabConfig) -> Result<Self, LabError> {
        let nodes = (1..=config.nodes).map(|number| LabNodeRecord { number, process: None, daemon: None }).collect();
        let daemon = config.daemon.clone().canonicalize()?;
        Ok(Self {
            version: VERSION,
            name: config.name.clone(),
            daemon,
            nodes,
            cuts: BTreeSet::new(),
            has_second_link: config.links > 1,
            unplugged: BTreeSet::new(),
        })
    }

    /// `None` when there is none.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>, LabError> {
        let path = dir.join(STATE_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            Err(error) => return Err(LabError::io(format!("reading {}", path.display()))(error)),
        };
        let state: Self =
            serde_json::from_slice(&text).map_err(|source| LabError::BadState { path: path.clone(), source })?;
        if state.version == VERSION {
            return Ok(Some(state));
        }
        let source = serde::de::Error::custom(format!("version {} instead of {VERSION}", state.version));
        Err(LabError::BadState { path, source })
    }

    /// Saves atomically.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), LabError> {
        let path = dir.join(STATE_FILE);
        let failed = || LabError::io(format!("writing {}", path.display()));
        let text = serde_json::to_vec_pretty(self).map_err(|error| failed()(error.into()))?;
        let draft = path.with_extension("draft");
        fs::write(&draft, text).map_err(failed())?;
        fs::rename(&draft, &path).map_err(failed())
    }

    pub(crate) fn node(&mut self, number: u8) -> Result<&mut LabNodeRecord, LabError> {
        let lab = self.name.to_string();
        let hosts = self.nodes.iter().map(|node| resource_names::node(node.number)).collect();
        let missing = LabError::NoHost { lab, host: resource_names::node(number), hosts };
        self.nodes.iter_mut().find(|node| node.number == number).ok_or(missing)
    }

    /// The program on the host of this name.
    pub(crate) fn daemon_of(&self, host: &str) -> &LabDaemonProgram {
        let node = self.nodes.iter().find(|node| resource_names::node(node.number) == host);
        node.and_then(|node| node.daemon.as_ref()).unwrap_or(&self.daemon)
    }

    pub(crate) fn size(&self) -> u8 {
        self.nodes.last().map_or(0, |node| node.number)
    }

    /// Finds a mount point below a node's directory, which the lab must not empty. Pools that a daemon mounted do not
    /// count.
    pub(crate) fn find_foreign_mount(dir: &Path) -> Option<PathBuf> {
        let dir = fs::canonicalize(dir).ok()?;
        let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
        let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));

        // Spaces in paths are octal-escaped there.
        mount_points.map(|at| PathBuf::from(at.replace("\\040", " "))).find(|at| is_foreign_mount(&dir, at))
    }

    /// Removes this package's files from `dir`, and `dir` itself if it is then empty.
    pub(crate) fn remove_files(dir: &Path) -> Result<(), LabError> {
        let failed = |path: &Path| LabError::io(format!("removing {}", path.display()));
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let file_name = entry.file_name();
            let name = file_name.to_str().unwrap_or_default();
            if crate::partition::node_number(name).is_some() {
                unmount_pools(&path)?;
                fs::remove_dir_all(&path).map_err(failed(&path))?;
            } else if STORAGE_HOSTS.contains(&name) {
                fs::remove_dir_all(&path).map_err(failed(&path))?;
            } else if name.starts_with("lab.") {
                fs::remove_file(&path).map_err(failed(&path))?;
            }
        }
        match fs::remove_dir(dir) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            // Keep the user's own files.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            Err(error) => Err(failed(dir)(error)),
        }
    }
}

const STORAGE_HOSTS: [&str; 2] = [crate::resource_names::CEPH, crate::resource_names::NFS];

/// True if `mount_point` is in the directory of a storage server, or in that of a node but not among its pools.
fn is_foreign_mount(lab_dir: &Path, mount_point: &Path) -> bool {
    let Ok(inside) = mount_point.strip_prefix(lab_dir) else { return false };
    let mut parts = inside.components().map(|part| part.as_os_str());
    let Some(node) = parts.next().and_then(|part| part.to_str()) else { return false };
    let is_pool = parts.next().is_some_and(|part| part == "pools");
    STORAGE_HOSTS.contains(&node) || (crate::partition::node_number(node).is_some() && !is_pool)
}

/// Unmounts the devices that a daemon has mounted as its pools, and could not unmount because it was killed.
fn unmount_pools(node: &Path) -> Result<(), LabError> {
    for entry in fs::read_dir(node.join("pools")).into_iter().flatten().flatten() {
        let at = entry.path();
        match umount2(&at, MntFlags::MNT_DETACH) {
            // Nothing was mounted there.
            Ok(()) | Err(nix::errno::Errno::EINVAL) => {}
            Err(error) => return Err(LabError::io(format!("unmounting {}", at.display()))(error.into())),
        }
    }
    Ok(())
}
