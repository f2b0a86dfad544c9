//! The keys of Secure Boot in the variables of a new machine.
//!
//! Debian 12's variables have Microsoft's certificates of 2011 only, which expired in 2026; newer loaders are signed under those
//! of 2023. So these are added where they are missing. The variables of an existing VM are never edited.
//!
//! The formats are in EDK II's `MdeModulePkg/Include/Guid/VariableFormat.h`, and in UEFI 2.10, section 32.4.1. GUIDs are
//! written as the firmware stores them.

use memchr::memmem;

const GLOBAL: [u8; 16] = *b"\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c";
const IMAGE_SECURITY: [u8; 16] = *b"\xcb\xb2\x19\xd7\x3a\x3d\x96\x45\xa3\xbc\xda\xd0\x0e\x67\x65\x6f";
/// The type of a list of X.509 certificates.
const X509: [u8; 16] = *b"\xa1\x59\xc0\xa5\xe4\x94\xa7\x4a\x87\xb5\xab\x15\x5c\x2b\xf0\x72";
/// The owner of Microsoft's certificates.
const MICROSOFT: [u8; 16] = *b"\xbd\x9a\xfa\x77\x59\x03\x32\x4d\xbd\x60\x28\xf4\xe7\x8f\x78\x4b";

/// Each certificate, with the vendor and the name of its variable.
const CERTIFICATES: [([u8; 16], &str, &[u8]); 3] = [
    (GLOBAL, "KEK", include_bytes!("../certificates/ms-kek-2023.der")),
    (IMAGE_SECURITY, "db", include_bytes!("../certificates/windows-2023.der")),
    (IMAGE_SECURITY, "db", include_bytes!("../certificates/ms-uefi-2023.der")),
];

/// Offset of the length of the firmware volume's header, behind which the store begins.
const HEADER_LENGTH_AT: usize = 48;
/// Size of the store's header, and the offset of the store's size in it.
const STORE_HEADER_BYTES: usize = 28;
const STORE_SIZE_AT: usize = 16;
/// The beginning of a variable, and of one that is neither half written nor deleted.
const VARIABLE: [u8; 2] = [0xaa, 0x55];
const VALID: [u8; 3] = [0xaa, 0x55, 0x3f];
/// Offsets in a variable. Its data follows its name.
const NAME_SIZE_AT: usize = 36;
const DATA_SIZE_AT: usize = 40;
const VENDOR_AT: usize = 44;
const NAME_AT: usize = 60;
/// Size of the header of a list of signatures.
const LIST_HEADER_BYTES: u32 = 28;
/// Flash that was never written.
const ERASED: u8 = 0xff;

/// True if these variables have a platform key, or the remains of one. Without it a firmware starts any loader.
#[must_use]
pub fn has_keys(variables: &[u8]) -> bool {
    memmem::find(variables, &key(GLOBAL, "PK")).is_some()
}

/// These variables with the certificates of 2023. `None`: they are in another format, or have no keys to add to.
pub(crate) fn with_certificates(variables: &[u8]) -> Option<Vec<u8>> {
    let store = usize::from(u16::from_le_bytes(*variables.get(HEADER_LENGTH_AT..)?.first_chunk()?));
    let area = store + STORE_HEADER_BYTES..store + size_at(variables, store + STORE_SIZE_AT)?;
    let (mut old, mut new, mut enrolled) = (variables.get(area.clone())?, Vec::new(), 0);
    while old.starts_with(&VARIABLE) {
        let data_at = NAME_AT + size_at(old, NAME_SIZE_AT)?;
        let mut variable = old.get(..data_at + size_at(old, DATA_SIZE_AT)?)?.to_vec();
        old = old.get(variable.len().next_multiple_of(4)..)?;
        for (vendor, name, certificate) in CERTIFICATES {
            if variable.starts_with(&VALID) && variable[VENDOR_AT..data_at] == key(vendor, name) {
                enrolled += 1;
                if memmem::find(&variable, certificate).is_none() {
                    variable.extend(signature_list(certificate)?);
                }
            }
        }
        let size = u32::try_from(variable.len() - data_at).ok()?;
        variable[DATA_SIZE_AT..VENDOR_AT].copy_from_slice(&size.to_le_bytes());
        new.extend(variable);
        new.resize(new.len().next_multiple_of(4), ERASED);
    }
    if enrolled != CERTIFICATES.len() || new.len() > area.len() || !has_keys(&new) {
        return None;
    }
    new.resize(area.len(), ERASED);
    Some([&variables[..area.start], &new, &variables[area.end..]].concat())
}

/// The vendor and the name of a variable, as they are stored.
fn key(vendor: [u8; 16], name: &str) -> Vec<u8> {
    vendor.into_iter().chain(name.encode_utf16().chain([0]).flat_map(u16::to_le_bytes)).collect()
}

/// A list of signatures with one certificate.
fn signature_list(certificate: &[u8]) -> Option<Vec<u8>> {
    let entry = u32::try_from(MICROSOFT.len() + certificate.len()).ok()?;
    let sizes = [LIST_HEADER_BYTES + entry, 0, entry].map(u32::to_le_bytes);
    Some([&X509, sizes.as_flattened(), &MICROSOFT, certificate].concat())
}

fn size_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debians_variables_get_each_certificate_once() {
        let read = |name| std::fs::read(format!("/usr/share/OVMF/{name}")).expect("the package ovmf is installed");
        let (plain, keyed) = (read("OVMF_VARS_4M.fd"), read("OVMF_VARS_4M.ms.fd"));
        assert!(!has_keys(&plain) && with_certificates(&plain).is_none());

        let enrolled = with_certificates(&keyed).unwrap();
        assert!(has_keys(&enrolled) && enrolled.len() == keyed.len());
        assert!(CERTIFICATES.iter().all(|(.., certificate)| memmem::find(&enrolled, certificate).is_some()));
        assert!(with_certificates(&enrolled) == Some(enrolled));
        assert!((0..keyed.len() / 4).step_by(997).all(|cut| with_certificates(&keyed[..cut]).is_none()));
    }
}
