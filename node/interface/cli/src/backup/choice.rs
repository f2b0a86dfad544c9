//! Finds the backup that a user means.

use clap::Args;
use pollux_api::{ApiError, BackupView, ErrorCode};
use pollux_http::client::ApiClient;

use super::times::point_in_time;
use crate::{exit::CliError, output::format_time};

/// A backup: by default the VM's newest.
#[derive(Debug, Args)]
pub(crate) struct BackupChoice {
    /// The name that the VM had at the time of the backup.
    #[arg(value_name = "VM")]
    vm: String,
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
    let names = match from {
        Some(name) => vec![name],
        None => client.repositories().await?.into_iter().map(|it| it.name).collect(),
    };
    let mut all = Vec::new();
    for name in &names {
        let found = match vm {
            Some(vm) => client.vm_backups(name, vm).await,
            None => client.backups(name).await,
        };
        all.extend(found.map_err(|error| {
            if names.len() > 1 { error.todo("use another repository alone: --from REPOSITORY") } else { error }
        })?);
    }
    all.sort_by_key(|backup| backup.time);
    Ok(all)
}

impl BackupChoice {
    pub(super) async fn find(&self, client: &ApiClient) -> Result<BackupView, CliError> {
        let mut matching = self.matching(client).await?;
        matching.pop().ok_or_else(|| self.not_found())
    }

    /// The same, if the user has left no doubt about it.
    pub(super) async fn find_exactly(&self, client: &ApiClient) -> Result<BackupView, CliError> {
        if self.id.is_none() {
            return Err(
                CliError::usage("name the backup").todo(format!("add --id; see `pollux backup list {}`", self.vm))
            );
        }
        let mut matching = self.matching(client).await?;
        if matching.len() > 1 {
            return Err(CliError::usage("several repositories have this backup").todo("choose one: --from REPOSITORY"));
        }
        matching.pop().ok_or_else(|| self.not_found())
    }

    async fn matching(&self, client: &ApiClient) -> Result<Vec<BackupView>, CliError> {
        let mut all = list(client, Some(&self.vm), self.from.clone()).await?;
        let prefix = self.id.as_deref().unwrap_or_default().trim().to_ascii_lowercase();
        all.retain(|it| it.id.starts_with(&prefix) && self.at.is_none_or(|at| it.time <= at));
        if self.id.is_some() && all.iter().any(|it| it.id != all[0].id) {
            return Err(
                CliError::usage(format!("the IDs of several backups begin with {prefix:?}")).todo("give more digits")
            );
        }
        Ok(all)
    }

    fn not_found(&self) -> CliError {
        let id = self.id.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
        let time = self.at.map(|at| format!(" from {} or earlier", format_time(at))).unwrap_or_default();
        let error = ApiError::new(ErrorCode::BackupNotFound, format!("there is no backup{id} of VM {}{time}", self.vm));
        error.vm(&self.vm).todo("see `pollux backup list` and `pollux repo list`").into()
    }
}
