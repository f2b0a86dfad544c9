//! Reads the monitors from `ceph.conf`, and a user's key from a keyring.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use clap::Args;
use pollux_api::{CephLogin, SecretText};

use crate::exit::CliError;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The settings of each section.
type Sections = BTreeMap<String, BTreeMap<String, String>>;

/// The reason why a keyring does not give one key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum KeyringError {
    #[error("it has no key of a client; give the output of `ceph auth get client.NAME`")]
    NoKey,
    #[error("it has no key of that user, only of {0}")]
    OtherUsers(String),
    #[error("it has the users {0}; choose one with --ceph-user")]
    SeveralUsers(String),
}

/// The arguments of `pool add` and `pool set` for Ceph.
#[derive(Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Ceph")]
pub(crate) struct CephArgs {
    /// The file that names Ceph's monitors [default: /etc/ceph/ceph.conf]
    #[arg(long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// The monitors' addresses, separated by commas, instead of --conf.
    #[arg(long, value_name = "ADDRESSES", conflicts_with = "conf")]
    monitors: Option<String>,
    /// The file with the Ceph user's key, as `ceph auth get` writes it.
    #[arg(long, value_name = "FILE")]
    keyring: Option<PathBuf>,
    /// The Ceph user, if the keyring has several.
    #[arg(long, value_name = "NAME")]
    ceph_user: Option<String>,
}

impl CephArgs {
    pub(super) fn login(self) -> Result<CephLogin, CliError> {
        let keyring = self.keyring.ok_or_else(|| {
            CliError::usage("a pool on Ceph needs --keyring").hint(
                "create one with `ceph auth get-or-create client.pollux mon 'profile rbd' osd 'profile rbd pool=POOL'`",
            )
        })?;
        let (user, key) = find_key(&read(&keyring)?, self.ceph_user.as_deref())
            .map_err(|why| CliError::usage(format!("{}: {why}", keyring.display())))?;

        let monitors = if let Some(monitors) = self.monitors {
            monitors
        } else {
            let conf = self.conf.unwrap_or_else(|| "/etc/ceph/ceph.conf".into());
            find_monitors(&read(&conf)?, &user).ok_or_else(|| {
                CliError::usage(format!("{} names no monitors", conf.display()))
                    .hint("give the output of `ceph config generate-minimal-conf`, or --monitors")
            })?
        };
        Ok(CephLogin { monitors, user, key: SecretText(key) })
    }
}

fn read(path: &Path) -> Result<Sections, CliError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(CliError::usage(format!("{} is too large for a file of Ceph", path.display())));
    }
    Ok(parse(&String::from_utf8_lossy(&bytes)))
}

/// Both files have this format. In the name of a setting, spaces, hyphens and underscores are the same.
fn parse(text: &str) -> Sections {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace("\\\n", "");
    let mut sections = Sections::new();
    let mut section = "global";
    for line in text.lines() {
        let line = line.split(['#', ';']).next().unwrap_or_default().trim();
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            section = name.trim();
        } else if let Some((name, value)) = line.split_once('=') {
            let words: Vec<&str> = name.split([' ', '\t', '-', '_']).filter(|word| !word.is_empty()).collect();
            let value = value.trim().trim_matches(['"', '\'']);
            sections.entry(section.to_owned()).or_default().insert(words.join("_"), value.to_owned());
        }
    }
    sections
}

/// The most specific section wins. Old files have one section for each monitor instead.
fn find_monitors(conf: &Sections, user: &str) -> Option<String> {
    let setting = |section: &str| conf.get(section)?.get("mon_host").filter(|hosts| !hosts.is_empty());
    if let Some(hosts) = [&format!("client.{user}"), "client", "global"].into_iter().find_map(setting) {
        return Some(hosts.clone());
    }
    let of_monitors = conf.iter().filter(|(section, _)| section.starts_with("mon."));
    let addresses: Vec<&str> =
        of_monitors.filter_map(|(_, settings)| Some(settings.get("mon_addr")?.as_str())).collect();
    (!addresses.is_empty()).then(|| addresses.join(","))
}

/// Returns the user without `client.`, and the key.
fn find_key(keyring: &Sections, wanted: Option<&str>) -> Result<(String, String), KeyringError> {
    let mut keys: BTreeMap<&str, &String> = keyring
        .iter()
        .filter_map(|(section, settings)| Some((section.strip_prefix("client.")?, settings.get("key")?)))
        .collect();
    let users = keys.keys().copied().collect::<Vec<_>>().join(", ");
    let found = match wanted.map(|user| user.strip_prefix("client.").unwrap_or(user)) {
        _ if keys.is_empty() => Err(KeyringError::NoKey),
        Some(user) => keys.remove_entry(user).ok_or(KeyringError::OtherUsers(users)),
        None if keys.len() > 1 => Err(KeyringError::SeveralUsers(users)),
        None => keys.pop_first().ok_or(KeyringError::NoKey),
    };
    found.map(|(user, key)| (user.to_owned(), key.clone()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn monitors_are_found_in_files_of_any_age() {
        for (text, wanted) in [
            (
                "# minimal\n[global]\n\tfsid = 1\n\tmon_host = [v2:10.0.0.1:3300/0,v1:10.0.0.1:6789/0]\n",
                "[v2:10.0.0.1:3300/0,v1:10.0.0.1:6789/0]",
            ),
            ("\u{feff}[global]\r\nmon host = \"a b\" ; both\r\n", "a b"),
            ("[global]\nmon-host = a,\\\nb\n[client.other]\nmon_host = c", "a,b"),
            ("[global]\nmon_host = a\n[client.pollux]\nmon_host = c", "c"),
            ("[mon.a]\nmon addr = a:6789\n[mon.b]\nmon addr = b:6789", "a:6789,b:6789"),
        ] {
            assert_eq!(find_monitors(&parse(text), "pollux").as_deref(), Some(wanted), "{text}");
        }
        assert_eq!(find_monitors(&parse("[global]\n#mon_host = a\n"), "pollux"), None);
    }

    #[test]
    fn user_must_be_named_if_the_keyring_has_several() {
        let one = "[mon.]\n\tkey = M==\n[client.pollux]\n\tkey = AQ+/x==\n\tcaps osd = \"profile rbd pool=vms\"\n";
        let two = format!("{one}[client.admin]\nkey = B==\n");
        let found = Ok(("pollux".to_owned(), "AQ+/x==".to_owned()));
        assert_eq!(find_key(&parse(one), None), found);
        assert_eq!(find_key(&parse(&two), Some("client.pollux")), found);
        assert_eq!(find_key(&parse(&two), None), Err(KeyringError::SeveralUsers("admin, pollux".into())));
        assert!(find_key(&parse(one), Some("admin")).is_err());
        assert_eq!(find_key(&parse("AQ+/x=="), None), Err(KeyringError::NoKey));
    }

    proptest! {
        #[test]
        fn any_text_before_a_section_leaves_it_alone(before in r"[\[\]=#; a-z_\-\\\r\n\PC]{0,80}") {
            let conf = parse(&format!("{before} \n[client.pollux]\nmon_host = a\n"));
            prop_assert_eq!(find_monitors(&conf, "pollux"), Some("a".to_owned()));
        }
    }
}
