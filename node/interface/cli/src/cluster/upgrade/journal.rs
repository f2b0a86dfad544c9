//! Remembers which hosts an unfinished upgrade has done, in the user's state directory.

use std::{collections::BTreeSet, env, fs, io, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::exit::CliError;

#[derive(Debug, Default, Serialize, Deserialize)]
struct UpgradeRecord {
    command: String,
    done: BTreeSet<String>,
}

pub(super) struct UpgradeJournal {
    path: PathBuf,
    record: UpgradeRecord,
}

impl UpgradeJournal {
    /// Continues the cluster's unfinished upgrade if it ran the same command.
    pub(super) fn open(cluster: &str, command: &str) -> Result<Self, CliError> {
        let home =
            env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".local/state")));
        let home = home.ok_or_else(|| {
            CliError::usage("there is no directory for the upgrade's progress").todo("set XDG_STATE_HOME")
        })?;
        let path = home.join(format!("pollux/upgrade-{}.json", pollux_api::request_codec::segment(cluster)));
        // Without a readable record, hosts are upgraded again, which is harmless.
        let earlier = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<UpgradeRecord>(&bytes).ok());
        let record = earlier
            .filter(|it| it.command == command)
            .unwrap_or_else(|| UpgradeRecord { command: command.into(), done: BTreeSet::new() });
        Ok(Self { path, record })
    }

    pub(super) fn done(&self) -> &BTreeSet<String> {
        &self.record.done
    }

    pub(super) fn record(&mut self, node: &str) -> Result<(), CliError> {
        self.record.done.insert(node.into());
        let written = self
            .path
            .parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| fs::write(&self.path, serde_json::json!(self.record).to_string()));
        written.map_err(|error| CliError::cannot(format!("write {}", self.path.display()), error))
    }

    pub(super) fn finish(self) -> Result<(), CliError> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(CliError::cannot(format!("remove {}", self.path.display()), error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}
