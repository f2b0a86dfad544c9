//! Content of the small disk that configures a distribution's cloud image ([`cidata`]).
//!
//! It has two files: `meta-data` with the machine's identity and the keys that open it, and `user-data` with its user's text. The first is JSON, which is YAML too:
//! nobody's text can end a string in it.

use pollux_seed::cidata;
use serde_json::json;

use crate::{exit::Failure, text};

/// The largest user data that is taken, in bytes.
const USER_DATA_BYTES_MAX: usize = 512 << 10;
/// The longest host name with its domain, in bytes.
const HOSTNAME_BYTES_MAX: usize = 253;
/// The longest part of one between two dots, in bytes: Linux takes no longer name of a machine.
const LABEL_BYTES_MAX: usize = 64;
/// Beginnings of what cloud-init understands.
const KINDS: [&str; 8] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "## template: jinja",
    "#part-handler",
    "Content-Type:",
    "MIME-Version:",
];

/// The machine's identity and instructions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Seed {
    /// Another value than at the last boot makes cloud-init do its work again.
    pub(crate) instance: String,
    /// Its own name.
    pub(crate) hostname: String,
    /// Public keys that let their owners in ([`super::keys`]).
    pub(crate) keys: Vec<String>,
    /// The user's own text for cloud-init; may be empty.
    pub(crate) user_data: String,
}

impl Seed {
    /// The disk, byte for byte.
    ///
    /// # Errors
    /// The reason, for people.
    pub(crate) fn disk(&self) -> Result<Vec<u8>, Failure> {
        let mut who = json!({ "instance-id": self.instance, "local-hostname": self.hostname });
        if !self.keys.is_empty() {
            who["public-keys"] = json!(self.keys);
        }
        let who = format!("{who:#}\n");
        let user_data = if self.user_data.is_empty() { pollux_seed::user_data::NOTHING } else { &self.user_data };
        cidata::disk(&[("meta-data", who.as_str()), ("user-data", user_data)])
            .map_err(|error| Failure::usage(format!("cannot create the disk for cloud-init: {error}")))
    }
}

/// Reads a user's text for cloud-init, as people save it.
///
/// # Errors
/// The mistake in it.
pub(crate) fn user_data(bytes: &[u8]) -> Result<String, Failure> {
    if bytes.len() > USER_DATA_BYTES_MAX {
        return Err(Failure::usage(format!("it is larger than {} KiB", USER_DATA_BYTES_MAX >> 10)));
    }
    // An editor on Windows writes such ends of lines; cloud-init does not take them in its first one.
    let text = text::decode(bytes)?.replace("\r\n", "\n");
    if KINDS.iter().any(|kind| text.starts_with(kind)) {
        return Ok(text);
    }
    let first = text.lines().next().unwrap_or_default();
    Err(Failure::usage(format!(
        "its first line is {first:?}, which cloud-init ignores; it must be `#cloud-config`, or the first line of a script"
    )))
}

/// Checks a host name, alone or with its domain. Refuses only what no Linux takes.
///
/// # Errors
/// The mistake in it.
pub(crate) fn hostname(text: &str) -> Result<String, Failure> {
    // In DNS a whole name may end with a dot.
    let name = text.strip_suffix('.').unwrap_or(text);
    let why = if text.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        "it has a space in it".to_owned()
    } else if name.len() > HOSTNAME_BYTES_MAX || name.split('.').any(|part| part.len() > LABEL_BYTES_MAX) {
        format!("it is too long: {LABEL_BYTES_MAX} bytes are the most, {HOSTNAME_BYTES_MAX} with its domain")
    } else if name.split('.').any(str::is_empty) {
        "a part of it is empty".to_owned()
    } else {
        return Ok(text.to_owned());
    };
    Err(Failure::usage(format!("{why}; give one such as web-1 or web-1.example.com")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_finds_its_files_and_every_text_stays_text() {
        let seed = Seed {
            instance: "web-1".into(),
            hostname: "web\", \"x\": \"".into(),
            keys: vec!["ssh-ed25519 AAAAC3Nz me@desk".into()],
            user_data: "#cloud-config\npackages: [nginx]\n".into(),
        };
        let disk = seed.disk().unwrap();
        let read = |name: &str| cidata::file(&disk, name).unwrap();
        let who: serde_json::Value = serde_json::from_str(&read("meta-data")).unwrap();
        assert_eq!((&who["local-hostname"], &who["public-keys"][0]), (&json!(seed.hostname), &json!(seed.keys[0])));
        assert_eq!(read("user-data"), seed.user_data);
    }

    #[test]
    fn user_data_as_people_save_it() {
        assert_eq!(
            user_data("\u{feff}#cloud-config\r\nusers: []\r\n".as_bytes()).unwrap(),
            "#cloud-config\nusers: []\n"
        );
        assert!(user_data(b"users: []\n").unwrap_err().message.contains("#cloud-config"));
        assert!(user_data(b"#\xf6").unwrap_err().message.contains("UTF-8"));
        assert!(user_data(&vec![b'#'; USER_DATA_BYTES_MAX + 1]).unwrap_err().message.contains("512 KiB"));
    }

    #[test]
    fn a_host_name_is_one_that_the_guest_can_take() {
        let longest = "a".repeat(LABEL_BYTES_MAX);
        for name in ["web", "Web-1", "web.example.com", "10", "web_1", "web.example.com.", "größe", longest.as_str()]
        {
            assert_eq!(hostname(name).as_deref(), Ok(name));
        }
        let (long, deep) = (format!("{longest}a"), ["a"; 128].join("."));
        for (name, told) in [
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
            assert!(why.contains(told) && why.contains("web-1.example.com"), "{name:?}: {why}");
        }
    }
}
