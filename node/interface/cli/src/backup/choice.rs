//! Finds the backup that a user means.

use std::collections::BTreeMap;

use clap::Args;
use pollux_api::{ApiError, BackupView, ErrorCode, MissingBackupView, RepositoryLossView};
use pollux_http::client::ApiClient;

use super::{describe, describe_missing, printable, short, times::point_in_time};
use crate::{
    dry_run::is_unsupported,
    exit::CliError,
    output::{format_time, note, now_ms, pluralize},
};

/// The time by which a backup may be ahead of this machine's clock, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60_000;

/// A backup: by default the VM's newest.
#[derive(Debug, Args)]
pub(crate) struct BackupChoice {
    /// The VM's name, or the last one that it had.
    #[arg(value_name = "VM")]
    pub(super) vm: String,
    /// The repository; by default any.
    #[arg(long, value_name = "REPOSITORY")]
    from: Option<String>,
    /// The backup with this ID, or with an ID that begins so; by default the newest.
    #[arg(long, value_name = "DIGITS", conflicts_with = "at")]
    id: Option<String>,
    /// The newest backup up to this date or time, such as 2026-12-20 or "2026-12-20 14:30", in local time.
    #[arg(long, value_name = "DATE", value_parser = point_in_time)]
    at: Option<u64>,
}

/// The backups in one repository or in all, oldest first.
pub(super) async fn list(
    client: &ApiClient,
    vm: Option<&str>,
    from: Option<String>,
) -> Result<Vec<BackupView>, CliError> {
    let names = repository_names(client, from).await?;
    let mut all = Vec::new();
    for name in &names {
        let found = match vm {
            Some(vm) => client.vm_backups(name, vm).await,
            None => client.backups(name).await,
        };
        match found {
            Ok(backups) => all.extend(backups),
            Err(error) if names.len() > 1 => {
                return Err(error.hint("use another repository alone: --from REPOSITORY").into());
            }
            Err(error) => return Err(error.into()),
        }
    }
    all.sort_by_key(|backup| backup.time);
    Ok(all)
}

async fn repository_names(client: &ApiClient, from: Option<String>) -> Result<Vec<String>, CliError> {
    match from {
        Some(name) => Ok(vec![name]),
        None => Ok(client.repositories().await?.into_iter().map(|repository| repository.name).collect()),
    }
}

/// The backups that one repository or each has lost, with its name.
async fn losses(client: &ApiClient, from: Option<String>) -> Result<Vec<(String, RepositoryLossView)>, CliError> {
    let mut all = Vec::new();
    for name in repository_names(client, from).await? {
        match client.repository_loss(&name).await {
            Ok(loss) => all.push((name, loss)),
            Err(error) if is_unsupported(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(all)
}

/// Says so if a list of backups lacks some.
pub(super) async fn warn_of_losses(client: &ApiClient, vm: Option<&str>, from: Option<String>) -> Result<(), CliError> {
    for (name, loss) in losses(client, from).await? {
        let missing = loss.missing.iter().filter(|backup| vm.is_none_or(|vm| vm == backup.vm)).count();
        if missing > 0 {
            let backups = pluralize(missing as u64, "backup");
            note(&format!("warning: repository {name} has lost {backups}; see `pollux repo verify {name}`"));
        }
        if !loss.damaged_files.is_empty() {
            let files = pluralize(loss.damaged_files.len() as u64, "damaged snapshot file");
            note(&format!("warning: repository {name} has {files}; see `pollux repo verify {name}`"));
        }
    }
    Ok(())
}

impl BackupChoice {
    /// The backup with the ID, or else the newest. It is an error if that may not be the one that the user expects.
    pub(super) async fn find(&self, client: &ApiClient) -> Result<BackupView, CliError> {
        let mut matching = self.matching(client).await?;
        if self.id.is_some() {
            return matching.pop().ok_or_else(|| self.not_found());
        }
        let exists = pollux_provision::found(client.vm(&self.vm).await)?.is_some();
        let mut matching = of_one_vm(&self.vm, exists, matching)?;
        let newest = matching.pop();

        for (repository, loss) in losses(client, self.from.clone()).await? {
            if let Some(what) = self.newer_loss(&repository, &loss, newest.as_ref()) {
                let hint = match &newest {
                    Some(newest) => format!("for the {}, add --id {}", describe(newest), short(&newest.id)),
                    None => format!("there is no other; see `pollux repo verify {repository}`"),
                };
                return Err(ApiError::new(ErrorCode::BackupDamaged, what).vm(&self.vm).hint(hint).into());
            }
        }

        let newest = newest.ok_or_else(|| self.not_found())?;
        if newest.time > now_ms().saturating_add(CLOCK_SKEW_MS_MAX) && !matching.is_empty() {
            let what = format!("the {} is dated in the future, so another may be newer", describe(&newest));
            let hint = format!("check the clocks, and choose with --id; see `pollux backup list {}`", self.vm);
            return Err(ApiError::new(ErrorCode::FailedPrecondition, what).vm(&self.vm).hint(hint).into());
        }
        Ok(newest)
    }

    /// Describes a lost backup that is, or may be, a better match than `newest`.
    fn newer_loss(&self, repository: &str, loss: &RepositoryLossView, newest: Option<&BackupView>) -> Option<String> {
        let is_better =
            |time: u64| self.at.is_none_or(|at| time <= at) && newest.is_none_or(|newest| newest.time < time);
        let is_of_vm = |lost: &MissingBackupView| match newest {
            Some(newest) if !lost.vm_identity.is_empty() => lost.vm_identity == newest.vm_identity,
            Some(_) | None => lost.vm == self.vm,
        };
        if let Some(lost) = loss.missing.iter().rfind(|lost| is_of_vm(lost) && is_better(lost.time)) {
            return Some(format!("repository {repository} has lost the {}", describe_missing(lost)));
        }

        // The cluster knows the content of a damaged file only if it misses a backup for each.
        if loss.damaged_files.len() <= loss.missing.len() {
            return None;
        }
        let file = loss.damaged_files.first()?;
        Some(format!("{file} in repository {repository} is damaged, and may be the newest backup of VM {}", self.vm))
    }

    /// The backup with the ID. Fails if the user gave none, or if several repositories have it.
    pub(super) async fn find_exactly(&self, client: &ApiClient) -> Result<BackupView, CliError> {
        if self.id.is_none() {
            return Err(
                CliError::usage("name the backup").hint(format!("add --id; see `pollux backup list {}`", self.vm))
            );
        }
        let mut matching = self.matching(client).await?;
        if matching.len() > 1 {
            return Err(CliError::usage("several repositories have this backup").hint("choose one: --from REPOSITORY"));
        }
        matching.pop().ok_or_else(|| self.not_found())
    }

    /// The backups that fit the user's choice, oldest first.
    async fn matching(&self, client: &ApiClient) -> Result<Vec<BackupView>, CliError> {
        let mut all = list(client, Some(&self.vm), self.from.clone()).await?;
        let prefix = self.id.as_deref().unwrap_or_default().trim().to_ascii_lowercase();
        all.retain(|backup| backup.id.starts_with(&prefix) && self.at.is_none_or(|at| backup.time <= at));
        if self.id.is_some() && all.iter().any(|backup| backup.id != all[0].id) {
            return Err(
                CliError::usage(format!("the IDs of several backups begin with {prefix:?}")).hint("give more digits")
            );
        }
        Ok(all)
    }

    fn not_found(&self) -> CliError {
        let id = self.id.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
        let time = self.at.map(|at| format!(" from {} or earlier", format_time(at))).unwrap_or_default();
        let error = ApiError::new(ErrorCode::BackupNotFound, format!("there is no backup{id} of VM {}{time}", self.vm));
        error.vm(&self.vm).hint("see `pollux backup list`").into()
    }
}

/// The backups of the VM that `name` stands for, out of those of all VMs that had it; oldest first. If a VM of that name
/// `exists`, it is meant. Otherwise only one may have had it, and must not have been renamed since.
fn of_one_vm(name: &str, exists: bool, mut backups: Vec<BackupView>) -> Result<Vec<BackupView>, ApiError> {
    let is_own = |backup: &BackupView| backup.current_vm.as_deref() == Some(name);
    if backups.iter().any(is_own) {
        backups.retain(is_own);
        return Ok(backups);
    }

    let newest_of_each: BTreeMap<_, _> = backups.iter().map(|backup| (&backup.vm_identity, backup)).collect();
    let candidates: Vec<&BackupView> = newest_of_each.into_values().collect();
    let doubt = match candidates[..] {
        [] => return Ok(backups),
        _ if exists => format!("VM {name} has no such backup, but another VM that had its name does"),
        [only] if only.vm == name && only.current_vm.is_none() => return Ok(backups),
        [only] => {
            let other = printable(only.current_vm.as_ref().unwrap_or(&only.vm));
            format!("the VM that was called {name} also has the name {other}")
        }
        _ => format!("{} VMs were called {name}", candidates.len()),
    };

    let newest = candidates.iter().max_by_key(|backup| backup.time).map(|backup| describe(backup)).unwrap_or_default();
    let hint = format!("choose with --id; the newest is the {newest}, and `pollux backup list {name}` has all");
    Err(ApiError::new(ErrorCode::FailedPrecondition, doubt).vm(name).hint(hint))
}
