//! Names and addresses of a lab's resources. Pure, except for [`names`].

use std::{
    collections::BTreeSet,
    fmt, fs,
    net::{Ipv4Addr, SocketAddrV4},
    path::{Path, PathBuf},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::error::LabError;

/// Maximum number of nodes. The addresses would allow 253, but all nodes share the kernel's neighbour table: 30 need
/// 870 entries, and the default limit is 1,024.
pub const NODES_MAX: u8 = 30;
/// The lab that `pollux lab` uses without `--name`.
pub const DEFAULT_LAB: &str = "lab";
/// The port a node's daemon listens on, on the cluster network.
pub const CLUSTER_PORT: u16 = 7700;
/// The address of the namespace for clients, on the network of the guests.
pub const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 254);
/// The namespace for clients.
pub(crate) const CLIENTS: &str = "lan";
/// The namespace of a lab's Ceph, and its address on the cluster network.
pub(crate) const CEPH: &str = "ceph";
pub(crate) const CEPH_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 250);
/// The same for its NFS server.
pub(crate) const NFS: &str = "nfs";
pub(crate) const NFS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 251);
/// The namespace that holds the two switches.
pub(crate) const SWITCH: &str = "sw";
/// Directory in which labs are found by name: each is a directory, or a link to one.
pub(crate) const LABS_DIR: &str = "/run/pollux-lab";
/// Directory in which `ip netns` keeps the names of namespaces.
pub(crate) const NAMESPACES_DIR: &str = "/run/netns";
/// The variable every process of a lab has in its environment, with the lab's name for its value.
pub(crate) const MARKER: &str = "POLLUX_LAB";
const NAME_BYTES_MAX: usize = 12;

/// A lab's name. Without a dash, so that no lab's namespaces can be taken for another's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabName(String);

impl LabName {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The `--name` option for this lab, with a leading space. Empty for the default lab.
    #[must_use]
    pub fn flag(&self) -> String {
        if self.0 == DEFAULT_LAB { String::new() } else { format!(" --name {self}") }
    }

    pub(crate) fn namespace(&self, host: &str) -> String {
        format!("{}{host}", self.namespace_prefix())
    }

    pub(crate) fn namespace_prefix(&self) -> String {
        format!("plx-{self}-")
    }

    /// The path at which this lab is found: its directory, or a link to the one it was given.
    pub(crate) fn path(&self) -> PathBuf {
        Path::new(LABS_DIR).join(&self.0)
    }

    /// The variable that its processes have in their environment, with its value.
    pub(crate) fn marker(&self) -> String {
        format!("{MARKER}={self}")
    }
}

impl fmt::Display for LabName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for LabName {
    type Err = LabError;

    fn from_str(text: &str) -> Result<Self, LabError> {
        Self::try_from(text.to_owned())
    }
}

impl TryFrom<String> for LabName {
    type Error = LabError;

    fn try_from(text: String) -> Result<Self, LabError> {
        let bytes = text.as_bytes();
        let valid = bytes.first().is_some_and(u8::is_ascii_lowercase)
            && bytes.len() <= NAME_BYTES_MAX
            && bytes.iter().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        if valid { Ok(Self(text)) } else { Err(LabError::BadName(text)) }
    }
}

impl From<LabName> for String {
    fn from(name: LabName) -> Self {
        name.0
    }
}

/// The name of node `number`, from 1.
pub(crate) fn node(number: u8) -> String {
    format!("n{number}")
}

/// The address on which node `number` listens.
pub(crate) fn address(number: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, number), CLUSTER_PORT)
}

/// The address of node `number` on the second link.
pub(crate) fn second_address(number: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 79, 0, number), CLUSTER_PORT)
}

/// The sorted names of all labs, including those of which only namespaces remain.
#[must_use]
pub fn names() -> Vec<LabName> {
    let namespaces = file_names(NAMESPACES_DIR);
    let mut names = file_names(LABS_DIR);
    for namespace in &namespaces {
        if let Some((lab, _host)) = namespace.strip_prefix("plx-").and_then(|rest| rest.split_once('-')) {
            names.insert(lab.to_owned());
        }
    }
    names.into_iter().filter_map(|name| LabName::try_from(name).ok()).collect()
}

/// The names in a directory; none if it cannot be read.
pub(crate) fn file_names(dir: &str) -> BTreeSet<String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_lab_names_are_rejected() {
        assert!("demo2".parse::<LabName>().is_ok());
        for bad in ["", "a-n1", "Demo", "2a", "a/b", "..", "thirteenbytes"] {
            assert!(bad.parse::<LabName>().is_err(), "{bad:?} was accepted");
        }
    }
}
