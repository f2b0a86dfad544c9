//! Finds the file or device of a volume in its hypervisor's storage configuration.

use pollux_image::xml;

use super::{StorageVolume, text};

/// A volume has no path.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StorageError {
    #[error("the storage {0} is not configured on that host")]
    Unknown(String),
    #[error("its storage is on Ceph; adopt it with `--adopt {0}=POOL`, map it to a device, or export it to a file")]
    OnCeph(String),
    #[error("its storage has the type {0}; map the volume to a device, or export it to a file")]
    Unsupported(String),
}

/// The file that configures the volume's storage.
pub(crate) fn configuration_of(volume: &StorageVolume) -> String {
    if volume.is_proxmox {
        "/etc/pve/storage.cfg".to_owned()
    } else {
        format!("/etc/libvirt/storage/{}.xml", volume.storage)
    }
}

pub(crate) fn path_of(volume: &StorageVolume, configuration: &[u8]) -> Result<String, StorageError> {
    let text = text::decode(configuration).unwrap_or_default();
    if volume.is_proxmox {
        return proxmox_path(volume, &text);
    }
    let pool = xml::parse(&text).map_err(|_| StorageError::Unknown(volume.storage.clone()))?;
    match pool.child("target").child("path").text() {
        "" => Err(StorageError::Unsupported(pool.attribute("type").to_owned())),
        directory => Ok(format!("{directory}/{}", volume.name)),
    }
}

/// `storage.cfg` has a section `TYPE: NAME` for each storage, with indented lines of `key value`.
fn proxmox_path(StorageVolume { storage, name, .. }: &StorageVolume, text: &str) -> Result<String, StorageError> {
    let mut lines = text.lines();
    let section = lines.find_map(|line| {
        let (kind, section_name) = line.split_once(':')?;
        let is_heading = !kind.starts_with(['#', ' ', '\t']);
        if is_heading && section_name.trim() == storage { Some(kind) } else { None }
    });
    let kind = match section {
        Some(kind) => kind,
        None if storage == "local" => return Ok(format!("/var/lib/vz/images/{name}")),
        None => return Err(StorageError::Unknown(storage.clone())),
    };

    let settings: Vec<_> = lines
        .take_while(|line| line.starts_with([' ', '\t']))
        .filter_map(|line| line.trim().split_once(char::is_whitespace))
        .collect();
    let get = |name| settings.iter().find(|(key, _)| *key == name).map(|(_, value)| value.trim());
    // A linked clone is `BASE/CLONE`, or in a directory `ID/BASE/ID/CLONE`.
    let last_parts = |count: usize| match name.rmatch_indices('/').nth(count - 1) {
        Some((slash, _)) => &name[slash + 1..],
        None => name.as_str(),
    };
    let directory = get("path").map_or_else(|| format!("/mnt/pve/{storage}"), str::to_owned);
    let mut content_dirs = get("content-dirs").unwrap_or_default().split(',');
    let images = content_dirs.find_map(|entry| entry.trim().strip_prefix("images=")).unwrap_or("images");

    match (kind, get("vgname"), get("pool")) {
        ("lvm" | "lvmthin", Some(group), _) => Ok(format!("/dev/{group}/{}", last_parts(1))),
        ("zfspool", _, Some(pool)) => Ok(format!("/dev/zvol/{pool}/{}", last_parts(1))),
        ("btrfs", ..) if name.ends_with(".raw") => {
            Ok(format!("{directory}/{images}/{}/disk.raw", last_parts(2).trim_end_matches(".raw")))
        }
        ("dir" | "nfs" | "cifs" | "glusterfs" | "btrfs", ..) => Ok(format!("{directory}/{images}/{}", last_parts(2))),
        ("rbd", ..) => Err(StorageError::OnCeph(storage.clone())),
        _ => Err(StorageError::Unsupported(kind.to_owned())),
    }
}
