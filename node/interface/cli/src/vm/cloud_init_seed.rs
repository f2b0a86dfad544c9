//! Contents of the cloud-init seed disk ([`cidata`]).
//!
//! It has two files: `meta-data` with the machine's identity and SSH keys, and `user-data`. The first is written as
//! JSON, which is valid YAML, so that no input can break out of a string.

use pollux_cloud_init::cidata;
use serde_json::json;

use crate::{exit::CliError, text_file_encoding};

/// Maximum size of the user data.
const USER_DATA_BYTES_MAX: usize = 512 << 10;
/// The longest host name with its domain, in bytes.
const HOSTNAME_BYTES_MAX: usize = 253;
/// The longest label of a host name, in bytes; Linux accepts no longer host name.
const LABEL_BYTES_MAX: usize = 64;
/// Headers that cloud-init recognizes.
const USER_DATA_HEADERS: [&str; 8] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "## template: jinja",
    "#part-handler",
    "Content-Type:",
    "MIME-Version:",
];

/// The machine's identity and user data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CloudInitSeed {
    /// Instance ID. cloud-init runs again when it changes.
    pub(crate) instance: String,
    /// The guest's host name.
    pub(crate) hostname: String,
    /// Authorized SSH keys ([`super::keys`]).
    pub(crate) keys: Vec<String>,
    /// The user's own text for cloud-init; may be empty.
    pub(crate) user_data: String,
}

impl CloudInitSeed {
    /// Builds the disk image.
    ///
    /// # Errors
    /// The image cannot be created.
    pub(crate) fn disk(&self) -> Result<Vec<u8>, CliError> {
        let mut meta_data = json!({ "instance-id": self.instance, "local-hostname": self.hostname });
        if !self.keys.is_empty() {
            meta_data["public-keys"] = json!(self.keys);
        }
        let meta_data = format!("{meta_data:#}\n");
        let user_data =
            if self.user_data.is_empty() { pollux_cloud_init::user_data::EMPTY_CONFIG } else { &self.user_data };
        cidata::build_image(&[("meta-data", meta_data.as_str()), ("user-data", user_data)])
            .map_err(|error| CliError::usage(format!("cannot create the disk for cloud-init: {error}")))
    }
}

/// Decodes and normalizes cloud-init user data.
///
/// # Errors
/// It is too large, is not text or has no known header.
pub(crate) fn user_data(bytes: &[u8]) -> Result<String, CliError> {
    if bytes.len() > USER_DATA_BYTES_MAX {
        return Err(CliError::usage(format!("it is larger than {} KiB", USER_DATA_BYTES_MAX >> 10)));
    }
    // cloud-init rejects a Windows line ending on the first line.
    let text = text_file_encoding::decode(bytes)?.replace("\r\n", "\n");
    if USER_DATA_HEADERS.iter().any(|kind| text.starts_with(kind)) {
        return Ok(text);
    }
    let first = text.lines().next().unwrap_or_default();
    Err(CliError::usage(format!(
        "its first line is {first:?}, which cloud-init ignores; it must be `#cloud-config`, or the first line of a script"
    )))
}

/// Checks a host name, with or without a domain.
///
/// # Errors
/// No Linux would accept it.
pub(crate) fn hostname(text: &str) -> Result<String, CliError> {
    // A fully qualified name may end with a dot.
    let name = text.strip_suffix('.').unwrap_or(text);
    let why = if text.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        "it has a space in it".to_owned()
    } else if name.len() > HOSTNAME_BYTES_MAX || name.split('.').any(|part| part.len() > LABEL_BYTES_MAX) {
        format!("it is too long: at most {LABEL_BYTES_MAX} bytes, or {HOSTNAME_BYTES_MAX} with its domain")
    } else if name.split('.').any(str::is_empty) {
        "a part of it is empty".to_owned()
    } else {
        return Ok(text.to_owned());
    };
    Err(CliError::usage(format!("{why}; give one such as web-1 or web-1.example.com")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_files_round_trip_without_injection() {
        let seed = CloudInitSeed {
            instance: "web-1".into(),
            hostname: "web\", \"x\": \"".into(),
            keys: vec!["ssh-ed25519 AAAAC3Nz me@desk".into()],
            user_data: "#cloud-config\npackages: [nginx]\n".into(),
        };
        let disk = seed.disk().unwrap();
        let read = |name: &str| cidata::read_file(&disk, name).unwrap();
        let meta_data: serde_json::Value = serde_json::from_str(&read("meta-data")).unwrap();
        assert_eq!(meta_data["local-hostname"], seed.hostname);
        assert_eq!(meta_data["public-keys"][0], seed.keys[0]);
        assert_eq!(read("user-data"), seed.user_data);
    }

    #[test]
    fn user_data_is_normalized_and_validated() {
        let from_windows = "\u{feff}#cloud-config\r\nusers: []\r\n";
        assert_eq!(user_data(from_windows.as_bytes()).unwrap(), "#cloud-config\nusers: []\n");
        assert!(user_data(b"users: []\n").unwrap_err().message.contains("#cloud-config"));
        assert!(user_data(b"#\xf6").unwrap_err().message.contains("UTF-8"));
        assert!(user_data(&vec![b'#'; USER_DATA_BYTES_MAX + 1]).unwrap_err().message.contains("512 KiB"));
    }

    #[test]
    fn hostname_must_be_valid_on_linux() {
        let longest = "a".repeat(LABEL_BYTES_MAX);
        for name in ["web", "Web-1", "web.example.com", "10", "web_1", "web.example.com.", "größe", longest.as_str()]
        {
            assert_eq!(hostname(name).as_deref(), Ok(name));
        }
        let (long, deep) = (format!("{longest}a"), ["a"; 128].join("."));
        for (name, expected) in [
            ("", "empty"),
            (".", "empty"),
            ("web..com", "empty"),
            (".web", "empty"),
            ("web..", "empty"),
            ("my server", "space"),
            ("web\n", "space"),
            (long.as_str(), "too long"),
            (deep.as_str(), "too long"),
        ] {
            let why = hostname(name).unwrap_err().message;
            assert!(why.contains(expected) && why.contains("web-1.example.com"), "{name:?}: {why}");
        }
    }
}
