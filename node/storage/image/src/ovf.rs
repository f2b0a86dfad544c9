//! The disks that an OVF descriptor declares, and their files (DMTF DSP0243, "References" and "DiskSection"). Pure.
//!
//! An archive needs no more than this to yield its disk. `pollux-vm-source` adds the VM's hardware to it.

use crate::{
    header::OvfError,
    xml::{self, Element},
};

/// Maximum number of files and disks together.
const REFERENCES_MAX: usize = 1024;

/// The entries of the `DiskSection`. They are sought everywhere, because exporters differ in the name of that section.
#[must_use]
pub fn disk_declarations(envelope: &Element) -> Vec<&Element> {
    envelope.find(&|element| {
        let is_disk = matches!(element.name.as_str(), "disk" | "shareddisk");
        is_disk && ["diskid", "fileref"].into_iter().any(|name| !element.attribute(name).is_empty())
    })
}

/// The `href` of the file that a disk refers to: by its ID or, as oVirt does, by that `href`.
#[must_use]
pub fn referenced_file<'a>(envelope: &'a Element, reference: &str) -> Option<&'a str> {
    let find_by = |name| envelope.child("references").all("file").find(|file| file.attribute(name) == reference);
    let file = find_by("id").or_else(|| find_by("href"))?;
    Some(file.attribute("href"))
}

/// The `href` of each disk's file. A blank disk has no file, and is left out.
pub(crate) fn disk_files(text: &str) -> Result<Vec<String>, OvfError> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let envelope = xml::parse(text).map_err(|error| OvfError::Malformed { line: error.line })?;
    let mut disks = disk_declarations(&envelope);
    disks.retain(|disk| !disk.attribute("fileref").is_empty());
    if disks.len() + envelope.child("references").all("file").count() > REFERENCES_MAX {
        return Err(OvfError::TooManyReferences(REFERENCES_MAX));
    }

    let mut files: Vec<String> = Vec::new();
    for disk in disks {
        let href = referenced_file(&envelope, disk.attribute("fileref")).ok_or(OvfError::DanglingReference)?;
        // Each file is returned once, so the result is no larger than the descriptor.
        if !files.iter().any(|file| file == href) {
            files.push(href.to_owned());
        }
    }
    Ok(files)
}
