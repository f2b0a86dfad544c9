//! Parses the text descriptor of a VMDK (VMware's "Virtual Disk Format 5.0", "The Descriptor File"). Pure.

use crate::header::{DiskImageFormat, ImageRefusal, SECTOR};

/// The content ID that stands for no parent.
pub(crate) const NO_PARENT: u32 = u32::MAX;

/// The settings that determine the disk's content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct VmdkDescriptor {
    /// Changes whenever the disk is written.
    pub(crate) content_id: u32,
    /// The file of the parent, and the content ID that it must have.
    pub(crate) parent: Option<(String, u32)>,
    pub(crate) extents: Vec<VmdkExtent>,
}

/// A part of the disk, in a file of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VmdkExtent {
    pub(crate) bytes: u64,
    pub(crate) kind: ExtentKind,
    pub(crate) file: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExtentKind {
    /// Raw data, from this byte of the file on.
    Flat(u64),
    /// A sparse extent of Workstation, or a snapshot on VMFS 5.
    Sparse,
    /// A snapshot on VMFS 6.
    SeSparse,
}

/// True if a file that begins with `head` is a descriptor.
pub(crate) fn is_descriptor(head: &[u8]) -> bool {
    let text = String::from_utf8_lossy(&head[..head.len().min(512)]).to_ascii_lowercase();
    let text = text.trim_start_matches('\u{feff}').trim_start();
    text.starts_with("# disk descriptorfile") || (text.starts_with("version") && text.contains("createtype"))
}

pub(crate) fn parse(text: &str) -> Result<VmdkDescriptor, ImageRefusal> {
    let mut descriptor = VmdkDescriptor::default();
    let mut parent = None;
    let mut parent_id = NO_PARENT;
    let content_id = |value| u32::from_str_radix(value, 16).map_err(|_| malformed("its CID is invalid"));
    // An embedded descriptor is padded with zeros.
    let unpadded = text.split('\0').next().unwrap_or_default();
    for line in unpadded.split(['\r', '\n']).map(str::trim) {
        let (first, rest) = line.split_once(char::is_whitespace).unwrap_or_default();
        if ["RW", "RDONLY", "NOACCESS"].iter().any(|access| access.eq_ignore_ascii_case(first)) {
            descriptor.extents.push(extent(rest)?);
        } else if let Some((key, value)) = line.split_once('=') {
            let value = value.trim().trim_matches('"');
            match key.trim().to_ascii_lowercase().as_str() {
                "cid" => descriptor.content_id = content_id(value)?,
                "parentcid" => parent_id = content_id(value)?,
                "parentfilenamehint" if !value.is_empty() => parent = Some(value.to_owned()),
                "encryption.keysafe" | "keysafe" | "keyid" => return Err(ImageRefusal::Encrypted),
                _ => {}
            }
        }
    }

    if parent.is_none() && parent_id != NO_PARENT {
        return Err(malformed("it is a snapshot that does not name its parent"));
    }
    if descriptor.extents.is_empty() {
        return Err(malformed("its descriptor lists no extent"));
    }
    Ok(VmdkDescriptor { parent: parent.map(|name| (name, parent_id)), ..descriptor })
}

/// Parses `SECTORS TYPE "FILE" [OFFSET]`.
fn extent(line: &str) -> Result<VmdkExtent, ImageRefusal> {
    let invalid = || malformed("an extent in its descriptor is invalid");
    let bytes = |sectors: &str| {
        let sectors: u64 = sectors.parse().map_err(|_| invalid())?;
        sectors.checked_mul(SECTOR).ok_or_else(invalid)
    };

    let mut parts = line.split('"');
    let mut words = parts.next().unwrap_or_default().split_whitespace();
    let size = words.next().ok_or_else(invalid)?;
    let kind = words.next().ok_or_else(invalid)?;
    let file = parts.next();
    let offset = parts.next().and_then(|rest| rest.split_whitespace().next());

    let kind = match kind.to_ascii_uppercase().as_str() {
        "FLAT" | "VMFS" => ExtentKind::Flat(offset.map_or(Ok(0), bytes)?),
        "SPARSE" | "VMFSSPARSE" => ExtentKind::Sparse,
        "SESPARSE" => ExtentKind::SeSparse,
        _ => {
            let what = "a raw device mapping or a vSAN object";
            let advice = "export the VM as an OVF, and import that";
            return Err(ImageRefusal::Unsupported { what, advice });
        }
    };
    Ok(VmdkExtent { bytes: bytes(size)?, kind, file: file.ok_or_else(invalid)?.to_owned() })
}

pub(crate) fn malformed(reason: &'static str) -> ImageRefusal {
    ImageRefusal::Malformed { format: DiskImageFormat::Vmdk, reason }
}
