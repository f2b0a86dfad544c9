//! cloud-init user data, and the part of it that a clone inherits.
//!
//! cloud-init treats a new instance-id as a new machine, and runs the user data again. A clone's disks already have
//! most of the results: packages, files, or a file system full of data that another `fs_setup` would destroy. So a
//! clone gets only the fields in [`IDEMPOTENT_FIELDS`]. It needs those: without them cloud-init falls back to its
//! defaults, creates the image's default user and locks its password.

use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};

use crate::yaml_value::YamlValue;

/// The first line of YAML user data.
const CLOUD_CONFIG: &str = "#cloud-config";
/// User data that does nothing.
pub const EMPTY_CONFIG: &str = "#cloud-config\n{}\n";

/// Fields for logins and machine settings, which are safe to apply again.
const IDEMPOTENT_FIELDS: [&str; 30] = [
    "allow_public_ssh_keys",
    // Without it the distribution's own package sources come back.
    "apt",
    "apt_mirror",
    "apt_preserve_sources_list",
    "chpasswd",
    "create_hostname_file",
    "disable_root",
    "disable_root_opts",
    "groups",
    "growpart",
    "keyboard",
    "locale",
    "locale_configfile",
    "manage_etc_hosts",
    "manage_resolv_conf",
    "no_ssh_fingerprints",
    "password",
    "prefer_fqdn_over_hostname",
    "resize_rootfs",
    "resolv_conf",
    "ssh",
    "ssh_authorized_keys",
    "ssh_genkeytypes",
    "ssh_import_id",
    "ssh_pwauth",
    "ssh_quiet_keygen",
    "system_info",
    "timezone",
    "user",
    "users",
];
/// Fields about the host name and the SSH host keys of one machine alone. A clone has its own.
const IDENTITY_FIELDS: [&str; 5] = ["fqdn", "hostname", "preserve_hostname", "ssh_deletekeys", "ssh_keys"];

/// The name reported for user data that has no fields, such as a script.
const ALL: &str = "user-data";
/// Limits on the number of reported fields and the length of their names. A guest can write anything there.
const REPORTED_FIELDS_MAX: usize = 32;
const NAME_MAX: usize = 40;

/// The text is not valid YAML.
#[derive(Debug, thiserror::Error)]
#[error("it is not valid YAML: {0}")]
pub struct YamlError(#[source] Box<serde_saphyr::Error>);

/// Parses YAML user data. `None` for other kinds, such as a script.
#[must_use]
pub fn parse_cloud_config(text: &str) -> Option<Result<Value, YamlError>> {
    let rest = text.strip_prefix(CLOUD_CONFIG)?;
    // `#cloud-config-archive` has parts of every kind.
    if rest.starts_with('-') {
        return None;
    }
    Some(parse_yaml(text))
}

/// Parses YAML as cloud-init does: the last duplicate key wins.
///
/// # Errors
/// If it is not valid YAML.
pub fn parse_yaml(text: &str) -> Result<Value, YamlError> {
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        ignore_binary_tag_for_string: true,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        with_snippet: false,
    };
    let YamlValue(value) =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| YamlError(Box::new(error)))?;
    Ok(value)
}

/// The user data for a clone, and the names of the omitted fields. With `rerun` the clone repeats everything its
/// original did.
#[must_use]
pub fn for_clone(text: &str, rerun: bool) -> (String, Vec<String>) {
    let fields = match parse_cloud_config(text) {
        Some(Ok(Value::Object(fields))) => fields,
        Some(Ok(Value::Null)) => return (EMPTY_CONFIG.to_owned(), Vec::new()),
        // A script or invalid YAML has no fields to choose from: the clone gets all of it or nothing.
        _ if rerun || text.is_empty() => return (text.to_owned(), Vec::new()),
        _ => return (EMPTY_CONFIG.to_owned(), vec![ALL.to_owned()]),
    };

    let keep = |name: &str| !IDENTITY_FIELDS.contains(&name) && (rerun || IDEMPOTENT_FIELDS.contains(&name));
    // The names come from the guest, and end up on a user's terminal.
    let shown = |name: &String| -> String { name.escape_default().take(NAME_MAX).collect() };
    let omitted: Vec<String> = fields.keys().filter(|name| !keep(name)).take(REPORTED_FIELDS_MAX).map(shown).collect();
    let kept: Map<String, Value> = fields.into_iter().filter(|(name, _)| keep(name)).collect();

    let text = if omitted.is_empty() {
        text.to_owned()
    } else if kept.is_empty() {
        EMPTY_CONFIG.to_owned()
    } else {
        filter_fields(text, &keep, kept)
    };
    (text, omitted)
}

/// The text with only the `kept` fields, verbatim: reserializing could change a value such as `password: 1e5`.
fn filter_fields(text: &str, keep: &impl Fn(&str) -> bool, kept: Map<String, Value>) -> String {
    let mut keeping = true;
    let mut filtered = String::new();
    for line in text.split_inclusive('\n') {
        if let Some(field) = field_of(line) {
            keeping = keep(field);
        }
        if keeping {
            filtered.push_str(line);
        }
    }

    // Cutting by lines is a guess, so the result counts only if it parses to the same fields.
    match parse_yaml(&filtered) {
        Ok(Value::Object(fields)) if fields == kept => filtered,
        // The fields are not one below the other, or one refers to another that is gone. JSON is YAML, too.
        _ => format!("{CLOUD_CONFIG}\n{}\n", Value::Object(kept)),
    }
}

/// The name of the field that begins with this line. `None`: the line belongs to what is before it.
fn field_of(line: &str) -> Option<&str> {
    let is_continuation = |first: char| first.is_whitespace() || "#-.%]}".contains(first);
    if line.starts_with(is_continuation) {
        return None;
    }
    let (name, _) = line.split_once(':')?;
    Some(name.trim().trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// User data with steps that must not be repeated, and values that a serializer could respell.
    const WEB: &str = "#cloud-config
# for the shop
fqdn: web.example.com
fs_setup:
- {device: /dev/vdb, filesystem: ext4, overwrite: true}
packages:
  - nginx

password: 12345678901234567890123
runcmd:
  - [sh, -c, 'echo users: []']
ssh_pwauth: yes
timezone: Europe/Berlin
users:
- default
- {name: bob, lock_passwd: no, passwd: 1e5}
";

    #[test]
    fn clone_keeps_users_and_skips_provisioning() {
        let (text, omitted) = for_clone(WEB, false);
        assert_eq!(
            text,
            "#cloud-config
# for the shop
password: 12345678901234567890123
ssh_pwauth: yes
timezone: Europe/Berlin
users:
- default
- {name: bob, lock_passwd: no, passwd: 1e5}
"
        );
        assert_eq!(omitted, ["fqdn", "fs_setup", "packages", "runcmd"]);
        assert_eq!(for_clone(&text, false), (text.clone(), Vec::new()), "a clone of the clone is told the same");
    }

    #[test]
    fn rerun_keeps_all_but_identity_fields() {
        let (text, omitted) = for_clone(WEB, true);
        assert_eq!(text, WEB.replace("fqdn: web.example.com\n", ""));
        assert_eq!(omitted, ["fqdn"]);
        for opaque in ["#!/bin/sh\nmkfs.ext4 /dev/vdb\n", "#cloud-config\nusers: [\n", "#cloud-config-archive\n- x\n"] {
            assert_eq!(for_clone(opaque, true), (opaque.to_owned(), Vec::new()));
            assert_eq!(for_clone(opaque, false), (EMPTY_CONFIG.to_owned(), vec![ALL.to_owned()]), "it may provision");
        }
        for nothing in ["", EMPTY_CONFIG] {
            assert_eq!(for_clone(nothing, false), (nothing.to_owned(), Vec::new()));
        }
        assert_eq!(for_clone("#cloud-config\n", false), (EMPTY_CONFIG.to_owned(), Vec::new()));
    }

    #[test]
    fn inseparable_fields_are_reserialized() {
        for (text, left) in [
            ("{users: [default], packages: [nginx]}", r#"{"users":["default"]}"#),
            ("runcmd: &key [x]\nssh_authorized_keys: *key", r#"{"ssh_authorized_keys":["x"]}"#),
            ("'packages': [nginx]\n\"users\": [default]", "\"users\": [default]"),
            ("packages: [nginx]", "{}"),
        ] {
            let (filtered, omitted) = for_clone(&format!("#cloud-config\n{text}\n"), false);
            assert_eq!((filtered, omitted.len()), (format!("#cloud-config\n{left}\n"), 1), "{text}");
        }
    }

    #[test]
    fn hostile_user_data_never_panics() {
        let deep = format!("#cloud-config\nusers: {}", "[".repeat(100_000));
        assert_eq!(for_clone(&deep, false).0, EMPTY_CONFIG);
        let named = for_clone("#cloud-config\n\"\\e[2J\": 1\n", false).1;
        assert_eq!(named, ["\\u{1b}[2J"], "its name changes nobody's terminal");
        let many: String = (0..100).map(|number| format!("x{number}: 1\n")).collect();
        assert_eq!(for_clone(&format!("#cloud-config\n{many}"), false).1.len(), REPORTED_FIELDS_MAX);

        let mut random = StdRng::seed_from_u64(24);
        let letters: Vec<char> = WEB.chars().chain("&*!|>?%@`\t\0\u{feff}".chars()).collect();
        for _ in 0..2_000 {
            let mut text: Vec<char> = WEB.chars().collect();
            for _ in 0..3 {
                let at = random.random_range(CLOUD_CONFIG.len()..text.len());
                let letter = random.random_range(0..letters.len());
                text[at] = letters[letter];
            }
            let text: String = text.into_iter().collect();
            assert!(for_clone(&text, false).1.len() <= REPORTED_FIELDS_MAX, "{text}");
        }
    }
}
