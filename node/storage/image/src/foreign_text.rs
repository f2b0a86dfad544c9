//! Text and file names as other systems write them. Pure.

use std::path::Path;

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};
use unicode_normalization::UnicodeNormalization as _;

/// VMware names some encodings by their Windows or IBM code page. Each prefix is followed by the usual name.
const CODE_PAGES: [(&str, &str); 5] = [
    ("windows-932", "shift_jis"),
    ("ibm-943", "shift_jis"),
    ("windows-936", "gbk"),
    ("windows-949", "euc-kr"),
    ("windows-950", "big5"),
];

/// Decodes a VMX file, a VMDK descriptor or XML: by its byte order mark, in the encoding that it declares, as UTF-8, or
/// else as Windows-1252.
#[must_use]
pub fn decode_declared(bytes: &[u8]) -> String {
    let declared = declared_encoding(bytes).filter(|encoding| encoding.is_ascii_compatible() && *encoding != UTF_8);
    let encoding = match (str::from_utf8(bytes), declared) {
        (Ok(text), Some(declared)) if is_utf8_by_accident(text, declared) => declared,
        // An editor that converts to UTF-8 leaves the declaration as it is.
        (Ok(_), _) => UTF_8,
        (Err(_), declared) => declared.unwrap_or(WINDOWS_1252),
    };
    // A byte order mark overrides the encoding.
    let (text, ..) = encoding.decode(bytes);
    text.into_owned()
}

/// Decodes text that declares no encoding: UTF-8, UTF-16 with a byte order mark, or else Windows-1252.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let encoding = if str::from_utf8(bytes).is_ok() { UTF_8 } else { WINDOWS_1252 };
    let (text, ..) = encoding.decode(bytes);
    text.into_owned()
}

/// Many Chinese, Japanese and Korean characters are also valid UTF-8 of two bytes: 位 in GBK is λ. In real UTF-8 they
/// have three.
fn is_utf8_by_accident(text: &str, declared: &'static Encoding) -> bool {
    !declared.is_single_byte()
        && text.chars().all(|letter| letter.len_utf8() <= 2)
        && declared.decode_without_bom_handling_and_without_replacement(text.as_bytes()).is_some()
}

/// The encoding in an XML declaration, or in a line `.encoding = "GBK"` with or without its dot.
fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    // This also spares the search through the head of a disk image.
    let before_binary = bytes.split(|byte| *byte == 0).next()?;
    let text = String::from_utf8_lossy(before_binary).to_ascii_lowercase();
    let value = match text.trim_start().strip_prefix("<?xml") {
        Some(declaration) => declaration.split("?>").next()?.split_once("encoding")?.1,
        None => text.lines().find_map(|line| line.trim_start_matches([' ', '\t', '.']).strip_prefix("encoding"))?,
    };
    let label = value.trim_start_matches([' ', '\t', '=', '"', '\'']).split(['"', '\'']).next()?;
    let usual = CODE_PAGES.iter().find(|(prefix, _)| label.starts_with(prefix));
    Encoding::for_label(usual.map_or(label, |(_, name)| name).as_bytes())
}

/// True if Windows or macOS takes both for the same file name: they differ only in letter case and Unicode form.
#[must_use]
pub fn is_same_file_name(one: &str, other: &str) -> bool {
    one.to_lowercase().nfd().eq(other.to_lowercase().nfd())
}

/// The last part of a name that a description or an image has.
#[must_use]
pub fn base_name(name: &str) -> &str {
    name.rsplit(['/', '\\']).next().unwrap_or(name)
}

/// True if `path` ends in one of these extensions, in any letter case.
#[must_use]
pub fn has_any_extension(path: &Path, extensions: &[&str]) -> bool {
    let extension = path.extension().unwrap_or_default();
    extensions.iter().any(|candidate| extension.eq_ignore_ascii_case(candidate))
}

/// The name of a file without the extension of a compression: `a.vhd` for `a.vhd.gz`.
#[must_use]
pub fn unpacked_name(path: &Path) -> &Path {
    let is_packed = has_any_extension(path, &["gz", "xz", "zst", "bz2"]);
    if is_packed { Path::new(path.file_stem().unwrap_or_default()) } else { path }
}

#[cfg(test)]
mod tests {
    use encoding_rs::{EUC_KR, GBK, SHIFT_JIS, WINDOWS_1251};

    use super::*;

    #[test]
    fn text_is_read_as_declared_or_as_converted_to_utf8() {
        let cases = [
            ("windows-1252", WINDOWS_1252, "Büro"),
            ("windows-1251", WINDOWS_1251, "Сервер"),
            ("GBK", GBK, "Linux 64 位"),
            ("Shift_JIS", SHIFT_JIS, "Linux 64 ビット"),
            ("windows-949-2000", EUC_KR, "Linux 64비트"),
        ];
        for (label, encoding, name) in cases {
            let vmx = format!("annotation = \"encoding\"\r\n.encoding = \"{label}\"\r\nname = \"{name}\"");
            let vmdk = format!("# Disk DescriptorFile\nencoding=\"{label}\"\nRW 1 FLAT \"{name}\"");
            let xml = format!("<?xml version='1.0' encoding='{label}'?><name>{name}</name>");
            for text in [vmx, vmdk, xml] {
                assert_eq!(decode_declared(&encoding.encode(&text).0), text);
                assert_eq!(decode_declared(text.as_bytes()), text);
            }
        }
    }

    #[test]
    fn file_names_may_differ_in_case_and_unicode_form() {
        assert!(is_same_file_name("B\u{dc}RO.VMDK", "bu\u{308}ro.vmdk"));
        assert!(!is_same_file_name("b\u{fc}ro.vmdk", "buro.vmdk"));
    }
}
