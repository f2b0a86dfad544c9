//! Contents of the seed disk ([`cidata`]) of a new VM.
//!
//! `meta-data` has the machine's identity and SSH keys. It is written as JSON, which is valid YAML, so that no input
//! can break out of a string.

use serde_json::json;

use crate::{cidata, user_data::EMPTY_CONFIG};

/// Maximum size of the user data.
pub const USER_DATA_BYTES_MAX: usize = 512 << 10;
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

/// The machine's identity and configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CloudInitSeed {
    /// Instance ID. cloud-init runs again when it changes.
    pub instance: String,
    /// The guest's host name.
    pub hostname: String,
    /// Authorized SSH keys.
    pub keys: Vec<String>,
    /// The user's own text for cloud-init; may be empty.
    pub user_data: String,
    /// The network configuration; `None`: DHCP on the first NIC.
    pub network: Option<String>,
}

/// A setting is invalid.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    #[error("it is larger than {} KiB", USER_DATA_BYTES_MAX >> 10)]
    TooLarge,
    #[error(
        "its first line is {0:?}, which cloud-init ignores; it must be `#cloud-config`, or the first line of a script"
    )]
    Header(String),
    #[error("{0}; give one such as web-1 or web-1.example.com")]
    Hostname(String),
    #[error("cannot create the disk for cloud-init: {0}")]
    Disk(#[from] std::io::Error),
}

impl CloudInitSeed {
    /// Builds the disk image.
    ///
    /// # Errors
    /// The files do not fit.
    pub fn disk(&self) -> Result<Vec<u8>, SeedError> {
        let mut meta_data = json!({ "instance-id": self.instance, "local-hostname": self.hostname });
        if !self.keys.is_empty() {
            meta_data["public-keys"] = json!(self.keys);
        }
        let meta_data = format!("{meta_data:#}\n");
        let user_data = if self.user_data.is_empty() { EMPTY_CONFIG } else { &self.user_data };
        let mut files = vec![("meta-data", meta_data.as_str()), ("user-data", user_data)];
        files.extend(self.network.as_deref().map(|network| ("network-config", network)));
        Ok(cidata::build_image(&files)?)
    }
}

/// Checks user data, and gives it the line ends that cloud-init needs.
///
/// # Errors
/// It is too large, or has no known header.
pub fn normalize_user_data(text: &str) -> Result<String, SeedError> {
    if text.len() > USER_DATA_BYTES_MAX {
        return Err(SeedError::TooLarge);
    }
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    if USER_DATA_HEADERS.iter().any(|kind| text.starts_with(kind)) {
        return Ok(text);
    }
    let first_line = text.lines().next().unwrap_or_default();
    Err(SeedError::Header(first_line.chars().take(80).collect()))
}

/// Checks a host name, with or without a domain.
///
/// # Errors
/// No Linux would accept it.
pub fn check_hostname(text: &str) -> Result<(), SeedError> {
    // A fully qualified name may end with a dot.
    let name = text.strip_suffix('.').unwrap_or(text);
    let why = if text.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        "it has a space in it".to_owned()
    } else if name.len() > HOSTNAME_BYTES_MAX || name.split('.').any(|part| part.len() > LABEL_BYTES_MAX) {
        format!("it is too long: at most {LABEL_BYTES_MAX} bytes, or {HOSTNAME_BYTES_MAX} with its domain")
    } else if name.split('.').any(str::is_empty) {
        "a part of it is empty".to_owned()
    } else {
        return Ok(());
    };
    Err(SeedError::Hostname(why))
}
