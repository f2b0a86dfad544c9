//! ISO volumes in the CD-ROM drives of a VM with a screen.

use serde::{Deserialize, Serialize};

use crate::CreateVm;

/// `Upgrade` header value of a screen request. The connection then switches to RFB (RFC 6143).
pub const SCREEN_PROTOCOL: &str = "rfb";
/// Default size of the thin-provisioned disk of a VM installed from an ISO, in bytes.
pub const INSTALL_DISK_BYTES_DEFAULT: u64 = 32 << 30;
/// Default disk size for Windows: the minimum for Windows 11.
pub const WINDOWS_DISK_BYTES_DEFAULT: u64 = 64 << 30;

/// An ISO in a VM's CD-ROM drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "DiscView")]
pub struct IsoView {
    /// Name of the volume.
    pub volume: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Its drive: 1 or 2.
    pub drive: u8,
}

/// Insert a volume into a VM's first empty CD-ROM drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "InsertDisc", deny_unknown_fields)]
pub struct InsertIso {
    /// The volume. It must not be attached to a VM.
    pub volume: String,
}

/// Eject an ISO from a VM. Its volume is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "EjectDisc", deny_unknown_fields)]
pub struct EjectIso {
    pub volume: String,
    /// Eject even if the guest has locked the tray.
    #[serde(default)]
    pub force: bool,
}

/// Create a VM with a screen, an empty disk and installer ISOs. The responding node finishes this whether or not the
/// client waits. If a step fails, everything created so far is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstallVm {
    /// The VM. Without `volumes` it gets an empty one with its own name.
    pub vm: CreateVm,
    /// One or two ISOs, in drive order. Each is a volume name, or the absolute path of an image on the responding node,
    /// which is imported as a volume.
    pub discs: Vec<String>,
    /// Size of the empty volume in bytes; by default 32 GiB, with `windows` 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Pools (`NODE:POOL`) that each get a replica of every new volume, at most three. By default those of the first
    /// named volume, or else as for an image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
}

/// Derives a valid, unused volume name from the file name of the ISO at `path`.
pub fn iso_volume_name(path: &str, is_taken: impl Fn(&str) -> bool) -> String {
    /// Names have at most 40 characters, including a numeric suffix.
    const STEM_MAX: usize = 35;
    let file = path.rsplit(['/', '\\']).next().unwrap_or_default().to_ascii_lowercase();
    let words = file.strip_suffix(".iso").unwrap_or(&file).split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut stem = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    // A name must begin with a letter.
    if !stem.starts_with(|letter: char| letter.is_ascii_lowercase()) {
        stem.insert_str(0, "disc-");
    }
    stem.truncate(STEM_MAX);
    let stem = stem.trim_end_matches('-');

    let mut name = stem.to_owned();
    let mut number = 1_u64;
    while is_taken(&name) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iso_volume_is_named_after_its_file() {
        for (path, name) in [
            ("/srv/debian-13.1.0-amd64-netinst.iso", "debian-13-1-0-amd64-netinst"),
            ("/srv/Win11_24H2_English_x64 (1).ISO", "win11-24h2-english-x64-1"),
            ("26100.1742.240906-0331.ge_release_svc_refresh_SERVER_EVAL.iso", "disc-26100-1742-240906-0331-ge-rele"),
            ("/srv/光盘.iso", "disc"),
            ("/srv/tools.iso", "tools-3"),
        ] {
            assert_eq!(iso_volume_name(path, |name| ["tools", "tools-2"].contains(&name)), name);
        }
    }
}
