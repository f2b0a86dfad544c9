//! Encodings, and the values that all formats have.

use std::str::FromStr;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

use super::DescriptionError;

/// Decodes a file, with `\n` for each line end. `None`: it is not text.
pub(super) fn decode(bytes: &[u8]) -> Option<String> {
    let encoding = match bytes {
        [1..=255, 0, 1..=255, 0, ..] => UTF_16LE,
        [0, 1..=255, 0, 1..=255, ..] => UTF_16BE,
        // An editor that converts to UTF-8 leaves the declaration as it is.
        _ if str::from_utf8(bytes).is_ok() => UTF_8,
        _ => declared_encoding(bytes).filter(|it| it.is_ascii_compatible() && *it != UTF_8).unwrap_or(WINDOWS_1252),
    };
    // A byte order mark takes precedence. Some exporters pad the descriptor with zeros.
    let text = encoding.decode(bytes).0;
    let text = text.trim_end_matches('\0');
    (!text.contains('\0')).then(|| text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The encoding in an XML declaration, or in the `.encoding` of a VMX file.
fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let head = String::from_utf8_lossy(&bytes[..bytes.len().min(256)]).to_ascii_lowercase();
    Encoding::for_label(head.split_once("encoding")?.1.split(['"', '\'']).nth(1)?.as_bytes())
}

pub(super) fn is_true(value: &str) -> bool {
    ["true", "yes", "on", "1"].iter().any(|word| value.trim().eq_ignore_ascii_case(word))
}

pub(super) fn number<T: FromStr>(setting: &'static str, value: &str) -> Result<T, DescriptionError> {
    value.trim().parse().map_err(|_| DescriptionError::value(setting, value))
}

/// A number of bytes in MiB, rounded up.
pub(super) fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// The bytes of hexadecimal digits with any separators.
fn hex_bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits: Vec<char> = text.chars().filter(|it| !" :-.{}".contains(*it)).collect();
    let byte = |pair: &[char]| u8::try_from(pair.first()?.to_digit(16)? * 16 + pair.get(1)?.to_digit(16)?).ok();
    digits.chunks(2).map(byte).collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// A MAC address with colons, from any notation.
pub(super) fn mac(text: &str) -> Option<String> {
    let bytes = hex_bytes::<6>(text).filter(|bytes| *bytes != [0; 6])?;
    Some(bytes.map(|byte| format!("{byte:02x}")).join(":"))
}

/// A UUID in its canonical form.
pub(super) fn uuid(text: &str) -> Option<String> {
    hex_bytes(text).map(format_uuid)
}

/// VMware writes a UUID as it lies in the SMBIOS table, where the first three fields are little-endian.
pub(super) fn vmware_uuid(text: &str) -> Option<String> {
    let mut bytes: [u8; 16] = hex_bytes(text)?;
    [0..4, 4..6, 6..8].into_iter().for_each(|field| bytes[field].reverse());
    Some(format_uuid(bytes))
}

fn format_uuid(bytes: [u8; 16]) -> String {
    let digits = format!("{:032x}", u128::from_be_bytes(bytes));
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|field| &digits[field]).join("-")
}

/// True for a name of a guest system such as `windows2019srv-64` or `winNetStandard`.
pub(super) fn is_windows(name: &str) -> bool {
    let name = name.trim().to_ascii_lowercase();
    name.starts_with("win") || name.starts_with("longhorn") || name.contains("windows")
}
