//! A user's instructions for cloud-init (its "user data"), and what a clone gets of them.
//!
//! cloud-init takes a machine with another instance-id for a new one, and carries its instructions out once more. The disks of a clone have the result
//! of most already: packages, files, a file system full of data, which another `fs_setup` would destroy. So a clone gets only the fields that
//! [describe a machine](DESCRIBING). It needs those: without them cloud-init falls back to its defaults, makes the image's own user and locks his password.

use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};

/// The first line of instructions in YAML.
const CLOUD_CONFIG: &str = "#cloud-config";
/// Instructions that ask for nothing.
pub const NOTHING: &str = "#cloud-config\n{}\n";

/// Fields that say who may log in, and how the machine is set up. They can be carried out again: the result is the same.
const DESCRIBING: [&str; 30] = [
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
const OWN: [&str; 5] = ["fqdn", "hostname", "preserve_hostname", "ssh_deletekeys", "ssh_keys"];

/// Stands for instructions that cannot be taken apart, such as a script.
const ALL: &str = "user-data";
/// Most fields that are named, and the longest name of one, in letters. A guest can write anything there.
const NAMED_MAX: usize = 32;
const NAME_MAX: usize = 40;

/// The text is not valid YAML.
#[derive(Debug, thiserror::Error)]
#[error("it is no YAML: {0}")]
pub struct YamlError(#[source] Box<serde_saphyr::Error>);

/// The fields of instructions in YAML. `None`: they are of another kind, such as a script.
#[must_use]
pub fn config(text: &str) -> Option<Result<Value, YamlError>> {
    let rest = text.strip_prefix(CLOUD_CONFIG)?;
    // `#cloud-config-archive` has parts of every kind.
    (!rest.starts_with('-')).then(|| read(text))
}

/// Reads YAML as cloud-init's own parser does: of equal fields the last counts.
///
/// # Errors
/// It is no YAML.
pub fn read(text: &str) -> Result<Value, YamlError> {
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        ignore_binary_tag_for_string: true,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| YamlError(Box::new(error)))
}

/// The instructions for a clone of a machine that has these, and the names of the fields that are left out. `again`: the clone is to carry out all that
/// its original did.
#[must_use]
pub fn for_clone(text: &str, again: bool) -> (String, Vec<String>) {
    let fields = match config(text) {
        Some(Ok(Value::Object(fields))) => fields,
        Some(Ok(Value::Null)) => return (NOTHING.to_owned(), Vec::new()),
        _ if again || text.is_empty() => return (text.to_owned(), Vec::new()),
        _ => return (NOTHING.to_owned(), vec![ALL.to_owned()]),
    };
    let stays = |name: &str| !OWN.contains(&name) && (again || DESCRIBING.contains(&name));
    let shown = |name: &String| -> String { name.escape_default().take(NAME_MAX).collect() };
    let left_out: Vec<String> = fields.keys().filter(|name| !stays(name)).take(NAMED_MAX).map(shown).collect();
    let kept: Map<String, Value> = fields.into_iter().filter(|(name, _)| stays(name)).collect();
    let text = match (left_out.is_empty(), kept.is_empty()) {
        (true, _) => text.to_owned(),
        (false, true) => NOTHING.to_owned(),
        (false, false) => cut(text, &stays, kept),
    };
    (text, left_out)
}

/// The text with the fields that stay, which are `kept`. It is what the user wrote, letter by letter: written anew, `password: 1e5` could become another.
fn cut(text: &str, stays: &impl Fn(&str) -> bool, kept: Map<String, Value>) -> String {
    let mut in_place = true;
    let lines = text.split_inclusive('\n').filter(|line| {
        in_place = field_of(line).map_or(in_place, stays);
        in_place
    });
    let cut: String = lines.collect();
    match read(&cut) {
        Ok(Value::Object(fields)) if fields == kept => cut,
        // The fields are not one below the other, or one refers to another that is gone. JSON is YAML, too.
        _ => format!("{CLOUD_CONFIG}\n{}\n", Value::Object(kept)),
    }
}

/// The name of the field that begins with this line. `None`: the line belongs to what is before it.
fn field_of(line: &str) -> Option<&str> {
    let goes_on = |first: char| first.is_whitespace() || "#-.%]}".contains(first);
    let (name, _) = line.split_once(':').filter(|_| !line.starts_with(goes_on))?;
    Some(name.trim().trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// Instructions with work that must not be repeated, and values that another writer could spell in another way.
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
    fn a_clone_knows_its_users_and_repeats_no_work() {
        let (text, left_out) = for_clone(WEB, false);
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
        assert_eq!(left_out, ["fqdn", "fs_setup", "packages", "runcmd"]);
        assert_eq!(for_clone(&text, false), (text.clone(), Vec::new()), "a clone of the clone is told the same");
    }

    #[test]
    fn who_wants_all_repeated_gets_all_but_the_name_of_the_original() {
        let (text, left_out) = for_clone(WEB, true);
        assert_eq!(text, WEB.replace("fqdn: web.example.com\n", ""));
        assert_eq!(left_out, ["fqdn"]);
        for whole in ["#!/bin/sh\nmkfs.ext4 /dev/vdb\n", "#cloud-config\nusers: [\n", "#cloud-config-archive\n- x\n"] {
            assert_eq!(for_clone(whole, true), (whole.to_owned(), Vec::new()));
            assert_eq!(
                for_clone(whole, false),
                (NOTHING.to_owned(), vec![ALL.to_owned()]),
                "it does work, or may do so"
            );
        }
        for nothing in ["", NOTHING] {
            assert_eq!(for_clone(nothing, false), (nothing.to_owned(), Vec::new()));
        }
        assert_eq!(for_clone("#cloud-config\n", false), (NOTHING.to_owned(), Vec::new()));
    }

    #[test]
    fn fields_that_cannot_be_cut_out_are_written_anew() {
        for (text, left) in [
            ("{users: [default], packages: [nginx]}", r#"{"users":["default"]}"#),
            ("runcmd: &key [x]\nssh_authorized_keys: *key", r#"{"ssh_authorized_keys":["x"]}"#),
            ("'packages': [nginx]\n\"users\": [default]", "\"users\": [default]"),
            ("packages: [nginx]", "{}"),
        ] {
            let (cut, left_out) = for_clone(&format!("#cloud-config\n{text}\n"), false);
            assert_eq!((cut, left_out.len()), (format!("#cloud-config\n{left}\n"), 1), "{text}");
        }
    }

    #[test]
    fn whatever_a_guest_writes_there_ends_no_daemon() {
        let deep = format!("#cloud-config\nusers: {}", "[".repeat(100_000));
        assert_eq!(for_clone(&deep, false).0, NOTHING);
        let named = for_clone("#cloud-config\n\"\\e[2J\": 1\n", false).1;
        assert_eq!(named, ["\\u{1b}[2J"], "its name changes nobody's terminal");
        let many: String = (0..100).map(|number| format!("x{number}: 1\n")).collect();
        assert_eq!(for_clone(&format!("#cloud-config\n{many}"), false).1.len(), NAMED_MAX);

        let mut random = StdRng::seed_from_u64(24);
        let letters: Vec<char> = WEB.chars().chain("&*!|>?%@`\t\0\u{feff}".chars()).collect();
        for _ in 0..2_000 {
            let mut text: Vec<char> = WEB.chars().collect();
            for _ in 0..3 {
                let (at, letter) =
                    (random.gen_range(CLOUD_CONFIG.len()..text.len()), random.gen_range(0..letters.len()));
                text[at] = letters[letter];
            }
            let text: String = text.into_iter().collect();
            assert!(for_clone(&text, false).1.len() <= NAMED_MAX, "{text}");
        }
    }
}
