//! Lists the other files that an image needs, from its first bytes. Pure.
//!
//! qcow2 and QED: docs/interop of QEMU.

use crate::{
    foreign_text::decode_declared,
    header::{self, be32, be64, le32, le64},
    vmdk_descriptor::{self, ExtentKind},
};

/// The feature bit of a QED image that has a backing file.
const QED_BACKING_FILE: u64 = 1;

/// A file that an image names. The name is untrusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reference {
    /// A backing file, or the parent of a snapshot.
    Parent(String),
    /// A file with data of a VMDK.
    Extent(String),
}

/// True if an image that begins with `head` needs other files.
#[must_use]
pub fn refers_to_other_files(head: &[u8]) -> bool {
    !references(head).is_empty()
}

/// The references of an image that begins with `head`. One with an invalid header has none: it is refused for that.
pub(crate) fn references(head: &[u8]) -> Vec<Reference> {
    let head = &head[..head.len().min(header::HEAD_BYTES)];
    if vmdk_descriptor::is_descriptor(head) {
        return vmdk_references(head, false);
    }
    if let Ok((_, descriptor)) = header::vmdk_layer(head) {
        return vmdk_references(descriptor, true);
    }
    backing_file(head).map(Reference::Parent).into_iter().collect()
}

fn vmdk_references(text: &[u8], is_embedded: bool) -> Vec<Reference> {
    let Ok(descriptor) = vmdk_descriptor::parse(&decode_declared(text)) else { return Vec::new() };
    let mut references = Vec::from_iter(descriptor.parent.map(|(name, _)| Reference::Parent(name)));
    // An embedded descriptor lists its own file as the only extent.
    let is_own_file = is_embedded && matches!(&descriptor.extents[..], [only] if only.kind == ExtentKind::Sparse);
    if !is_own_file {
        references.extend(descriptor.extents.into_iter().map(|extent| Reference::Extent(extent.file)));
    }
    references
}

/// The name of the backing file of a qcow, qcow2 or QED image. It is empty if it lies beyond `head`.
fn backing_file(head: &[u8]) -> Option<String> {
    let is_qcow = head.starts_with(b"QFI\xfb\0\0\0\x01") || header::qcow2_layer(head).is_ok();
    let (offset, length) = if is_qcow {
        (be64(head, 8)?, be32(head, 16)?)
    } else if head.starts_with(b"QED\0") && le64(head, 16)? & QED_BACKING_FILE != 0 {
        (le32(head, 56)?.into(), le32(head, 60)?)
    } else {
        return None;
    };
    if offset == 0 && length == 0 {
        return None;
    }

    let rest = usize::try_from(offset).ok().and_then(|offset| head.get(offset..)).unwrap_or_default();
    let name = rest.get(..length as usize).unwrap_or_default();
    Some(String::from_utf8_lossy(name).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::tests::{plain, vmdk_head, with};

    #[test]
    fn any_trace_of_a_backing_file_is_a_reference() {
        assert_eq!(references(&plain()), []);
        assert!(refers_to_other_files(&with(8, &1u64.to_be_bytes())));
        let name_length_without_offset = with(16, &9u32.to_be_bytes());
        assert!(refers_to_other_files(&name_length_without_offset));
        assert!(refers_to_other_files(&with(8, &[0xff; 12])), "a name beyond the head");
    }

    #[test]
    fn a_vmdk_refers_to_its_parent_and_to_each_extent_but_itself() {
        let embedded = |text: &str| references(&vmdk_head(text, 20_480));
        let own = "RW 20480 SPARSE \"a.vmdk\"\n";
        let other = "RW 1 FLAT \"other\" 0\n";
        assert_eq!(embedded(&format!("{own}parentCID=ffffffff\n")), []);
        assert_eq!(embedded(&format!("{own}parentFileNameHint=\"base\"\n")), [Reference::Parent("base".into())]);
        assert!(embedded(&format!("{own}{other}")).contains(&Reference::Extent("other".into())));
        assert_eq!(embedded(other), [Reference::Extent("other".into())]);

        let separate = format!("# Disk DescriptorFile\n{own}");
        assert_eq!(references(separate.as_bytes()), [Reference::Extent("a.vmdk".into())]);

        let nameless_parent = vmdk_descriptor::parse(&format!("{own}parentCID = d0ec9565\n"));
        assert!(nameless_parent.is_err(), "the reader refuses it");
    }
}
