//! Discs: ISO images as volumes, in the drives of a VM with a screen.

use serde::{Deserialize, Serialize};

use crate::CreateVm;

/// The name in the `Upgrade` header of a request for a screen, after whose answer the connection speaks RFB (RFC 6143).
pub const SCREEN_PROTOCOL: &str = "rfb";
/// Guest memory of a VM with an installer unless the user says otherwise, in MiB.
pub const INSTALL_MEMORY_MIB_DEFAULT: u64 = 2048;
/// The same for its disk, in bytes. It takes room as it is written.
pub const INSTALL_DISK_BYTES_DEFAULT: u64 = 32 << 30;
/// The same for Windows: the least that Windows 11 accepts.
pub const WINDOWS_DISK_BYTES_DEFAULT: u64 = 64 << 30;

/// A volume as a disc of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DiscView {
    /// Name of the volume.
    pub volume: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Its drive: 1 or 2.
    pub drive: u8,
}

/// Put a volume into the first empty drive of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InsertDisc {
    /// The volume. No VM may have it.
    pub volume: String,
}

/// Take a disc out of a VM. Its volume stays.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EjectDisc {
    /// The volume.
    pub volume: String,
    /// Take it also from a guest that has locked the tray.
    #[serde(default)]
    pub force: bool,
}

/// Create a VM with a screen, an empty disk and the discs of an installer. The answering node finishes this whether or not the client
/// waits. If a step fails, everything that was made before it is deleted again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstallVm {
    /// The VM. Without `volumes` it gets an empty one with its own name.
    pub vm: CreateVm,
    /// One or two discs, in the order of their drives. Each is the name of a volume, or the absolute path of an ISO image on the answering node,
    /// which becomes a volume.
    pub discs: Vec<String>,
    /// Size of the empty volume in bytes; by default 32 GiB, with `windows` 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// One replica of each new volume in each of these pools (`NODE:POOL`), at most three. By default they are beside the first volume that
    /// is named, or else as for an image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
}

/// A name for the volume of the ISO image at `path`: that of the file, as far as a volume can have it.
pub fn disc_name(path: &str, is_taken: impl Fn(&str) -> bool) -> String {
    /// A name has at most 40 letters, a number at its end included.
    const STEM_MAX: usize = 35;
    let file = path.rsplit(['/', '\\']).next().unwrap_or_default().to_ascii_lowercase();
    let words = file.strip_suffix(".iso").unwrap_or(&file).split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut stem = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    if !stem.starts_with(|letter: char| letter.is_ascii_lowercase()) {
        stem.insert_str(0, "disc-");
    }
    stem.truncate(STEM_MAX);
    let stem = stem.trim_end_matches('-');
    let mut names = std::iter::once(stem.to_owned()).chain((2_u64..).map(|number| format!("{stem}-{number}")));
    names.find(|name| !is_taken(name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disc_is_called_as_its_file() {
        for (path, name) in [
            ("/srv/debian-13.1.0-amd64-netinst.iso", "debian-13-1-0-amd64-netinst"),
            ("/srv/Win11_24H2_English_x64 (1).ISO", "win11-24h2-english-x64-1"),
            ("26100.1742.240906-0331.ge_release_svc_refresh_SERVER_EVAL.iso", "disc-26100-1742-240906-0331-ge-rele"),
            ("/srv/光盘.iso", "disc"),
            ("/srv/tools.iso", "tools-3"),
        ] {
            assert_eq!(disc_name(path, |name| ["tools", "tools-2"].contains(&name)), name);
        }
    }
}
