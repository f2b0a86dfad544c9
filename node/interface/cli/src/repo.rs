//! `pollux repo`: the places where backups are stored.

use std::{
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
};

use clap::{ArgAction, Args, Subcommand, builder::BoolishValueParser};
use pollux_api::{
    AddRepository, ApiError, ConfirmRepositoryKey, ErrorCode, RecoverySheetView, RemoveRepository, RepositoryCheckView,
    RepositoryLossView, RepositoryView, SecretText, SetRepository, VerifyRepository,
};

use super::{
    CliContext,
    backup::{
        describe_missing,
        tasks::{NoWait, follow},
        times::{duration_ms, point_in_time},
    },
    confirm::confirm,
    exit::CliError,
    output::{bytes, format_ms, format_time, note, pluralize, show, table},
    text_file_encoding::read_small_file,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux repo add vault /mnt/backup > vault.txt    # mounted on every host
  pollux repo add vault s3://s3.example.org/backups --credentials s3.env \\
      --lock 30d > vault.txt
  pollux repo confirm vault --key vault.txt        # once it is in a safe place
  pollux repo add vault /mnt/backup --key vault.txt   # new cluster; read-only

A repository is encrypted, and has restic's format. Without its recovery key, no backup outlives the cluster.";

/// The label of the key on a recovery sheet.
const KEY_LABEL: &str = "Recovery key:";

/// Repository commands.
#[derive(Debug, Subcommand)]
pub(crate) enum RepoSubcommand {
    /// Create a repository and print its recovery sheet, or add an existing one, read-only, with --key.
    #[command(after_help = EXAMPLES)]
    Add {
        /// Name of the repository: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
        #[arg(value_name = "REPOSITORY")]
        name: String,
        /// An existing directory, `s3://HOST/BUCKET[/PREFIX]`, or `s3:http://HOST/BUCKET` without TLS.
        location: String,
        #[command(flatten)]
        settings: RepositoryArgs,
        /// Read a versioned bucket as it was at this time, before its objects were deleted. Implies --read-only.
        #[arg(long, value_name = "DATE", value_parser = point_in_time, requires = "key")]
        as_of: Option<u64>,
    },
    /// List all repositories.
    List,
    /// Change the settings of a repository.
    Set {
        #[command(flatten)]
        repository: RepositoryName,
        /// Its new location, after it was moved.
        #[arg(long)]
        location: Option<String>,
        #[command(flatten)]
        settings: RepositoryArgs,
    },
    /// Open a repository from every host, and with its recovery key.
    Check(RepositoryName),
    /// Print the recovery sheet of a repository.
    Key(RepositoryName),
    /// Confirm that a copy of the recovery key exists, by giving it back.
    Confirm {
        #[command(flatten)]
        repository: RepositoryName,
        /// The recovery sheet, or a file with only the key; by default standard input.
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
    },
    /// Look for damage. The cluster does so every day, and reads 3 % of the data.
    Verify {
        #[command(flatten)]
        repository: RepositoryName,
        /// The share of the data to read, 0 to 100.
        #[arg(long, value_name = "PERCENT", default_value = "3", value_parser = percent)]
        read: u8,
        #[command(flatten)]
        wait: NoWait,
    },
    /// Free the space of deleted backups. The cluster does so every day; data goes with the second prune, a day later.
    Prune {
        #[command(flatten)]
        repository: RepositoryName,
        /// Delete the data at once, and rewrite every pack that has some. A restore from this repository in another
        /// cluster may pause.
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        wait: NoWait,
    },
    /// Give up the backups that have vanished or cannot be read. Until then, they stop pruning.
    AcceptLoss {
        #[command(flatten)]
        repository: RepositoryName,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Remove a repository from the cluster. Its backups stay.
    Remove {
        #[command(flatten)]
        repository: RepositoryName,
        /// Remove it although its recovery key is not confirmed, and without checking that the key opens it.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RepositoryName {
    /// Name of the repository.
    #[arg(value_name = "REPOSITORY")]
    name: String,
}

/// The settings of a repository.
#[derive(Debug, Args)]
pub(crate) struct RepositoryArgs {
    /// The recovery sheet of an existing repository, or a file with only its key; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// A file with the S3 access key, as AWS, MinIO, rclone or s3cmd write it, or with AWS_ACCESS_KEY_ID=... lines.
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// The bucket's region; by default the one in the credentials file or in an AWS host name, or else us-east-1.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// A file with the certificate of the S3 server's private CA.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Protect each backup for this long with S3 Object Lock, which nobody can shorten; `0s` ends that for new ones.
    #[arg(long, value_name = "TIME", value_parser = duration_ms)]
    lock: Option<u64>,
    /// Only restore from it.
    #[arg(
        long,
        value_name = "YES|NO",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "yes",
        action = ArgAction::Set,
        value_parser = BoolishValueParser::new(),
        hide_possible_values = true
    )]
    read_only: Option<bool>,
    /// The time after which unresponsive storage counts as failed; by default a minute.
    #[arg(long, value_name = "TIME", value_parser = duration_ms)]
    timeout: Option<u64>,
    /// Accept a directory that is in memory, or on the file system of a pool.
    #[arg(long)]
    allow_unsafe_storage: bool,
}

impl RepositoryArgs {
    fn request(self, location: Option<String>) -> Result<SetRepository, CliError> {
        let read = |path: Option<PathBuf>, what| path.map(|path| read_small_file(&path, what)).transpose();
        Ok(SetRepository {
            location,
            credentials: read(self.credentials, "the credentials")?.map(SecretText),
            region: self.region,
            ca_certificates: read(self.ca, "the CA certificate")?,
            key: self.key.as_deref().map(read_key).transpose()?,
            read_only: self.read_only,
            lock_ms: self.lock,
            timeout_ms: self.timeout,
            allow_unsafe_storage: self.allow_unsafe_storage,
        })
    }
}

fn percent(text: &str) -> Result<u8, CliError> {
    match text.trim().trim_end_matches('%').trim().parse() {
        Ok(percent @ 0..=100) => Ok(percent),
        Ok(_) | Err(_) => Err(CliError::usage("give a whole number from 0 to 100")),
    }
}

pub(crate) async fn run(context: &CliContext, verb: RepoSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let format = context.format;
    match verb {
        RepoSubcommand::Add { name, location, settings, as_of } => {
            add(context, &AddRepository { name, settings: settings.request(Some(location))?, as_of }).await
        }
        RepoSubcommand::List => show(format, &client.repositories().await?, |all| repository_table(all)),
        RepoSubcommand::Set { repository: RepositoryName { name }, location, settings } => {
            let changed = client.set_repository(&name, &settings.request(location)?).await?;
            warn(&changed);
            show(format, &changed, |_| format!("repository {name} is changed\n"))
        }
        RepoSubcommand::Check(RepositoryName { name }) => check(context, &name).await,
        RepoSubcommand::Key(RepositoryName { name }) => show(format, &client.recovery_sheet(&name).await?, sheet),
        RepoSubcommand::Confirm { repository: RepositoryName { name }, key } => {
            let key = key.as_deref().map_or_else(type_key, read_key)?;
            let confirmed = client.confirm_repository_key(&name, &ConfirmRepositoryKey { key }).await?;
            show(format, &confirmed, |_| format!("this is the recovery key of repository {name}\n"))
        }
        RepoSubcommand::Verify { repository, read, wait } => {
            let task = client.verify_repository(&repository.name, &VerifyRepository { percent: read }).await?;
            follow(context, task, wait).await
        }
        RepoSubcommand::Prune { repository: RepositoryName { name }, now, wait } => {
            let task =
                if now { client.prune_repository_now(&name).await } else { client.prune_repository(&name).await };
            follow(context, task?, wait).await
        }
        RepoSubcommand::AcceptLoss { repository: RepositoryName { name }, yes } => {
            accept_loss(context, &name, yes).await
        }
        RepoSubcommand::Remove { repository: RepositoryName { name }, force } => {
            let removed = client.remove_repository(&name, &RemoveRepository { force }).await?;
            show(format, &removed, |removed| {
                format!("repository {name} is removed; its backups stay in {}\n", removed.location)
            })
        }
    }
}

async fn add(context: &CliContext, request: &AddRepository) -> Result<(), CliError> {
    let added = context.client.add_repository(request).await?;
    let RepositoryView { name, location, .. } = added.repository.clone();
    // Only a repository that was created comes with a recovery key.
    show(context.format, &added, |added| match added.recovery_key.clone() {
        Some(key) => sheet(&RecoverySheetView { repository: name.clone(), location, key }),
        None => format!("repository {name} is added; see its backups: `pollux backup list --from {name}`\n"),
    })?;
    if added.recovery_key.is_some() {
        note(&format!(
            "repository {name} is created. Keep its recovery sheet outside the cluster, then run `pollux repo confirm \
             {name}`"
        ));
    }
    warn(&added);
    Ok(())
}

async fn check(context: &CliContext, name: &str) -> Result<(), CliError> {
    let checked = context.client.check_repository(name).await?;
    show(context.format, &checked, |checked| {
        let rows =
            checked.hosts.iter().map(|host| [host.node.clone(), host.error.clone().unwrap_or_else(|| "ok".into())]);
        table(["HOST", "RESULT"], &[], rows)
    })?;
    warn_of_repository(&checked);
    match checked.hosts.iter().filter(|host| host.error.is_some()).count() {
        0 => Ok(()),
        count => {
            let message = format!("{} cannot open repository {name}", pluralize(count as u64, "host"));
            Err(ApiError::new(ErrorCode::RepositoryUnavailable, message).into())
        }
    }
}

async fn accept_loss(context: &CliContext, name: &str, yes: bool) -> Result<(), CliError> {
    if !yes {
        let loss = context.client.repository_loss(name).await?;
        if loss == RepositoryLossView::default() {
            return show(context.format, &loss, |_| format!("repository {name} has lost no backup\n"));
        }
        let what = format!("These are given up, and pruning will delete their data:\n{}", loss_lines(&loss).trim_end());
        confirm(&what, "repository", name, "if they cannot be brought back")?;
    }

    show(context.format, &context.client.accept_repository_loss(name).await?, |loss| {
        if *loss == RepositoryLossView::default() {
            return format!("repository {name} has lost no backup\n");
        }
        format!("these are given up; run `pollux repo verify {name}` to check the rest:\n{}", loss_lines(loss))
    })
}

fn loss_lines(loss: &RepositoryLossView) -> String {
    let missing = loss.missing.iter().map(|backup| format!("  {}\n", describe_missing(backup)));
    missing.chain(loss.damaged_files.iter().map(|path| format!("  the damaged file {path}\n"))).collect()
}

fn warn_of_repository(checked: &RepositoryCheckView) {
    for warning in &checked.warnings {
        note(&format!("warning: {warning}"));
    }
}

fn warn(checked: &RepositoryCheckView) {
    warn_of_repository(checked);
    for host in &checked.hosts {
        if let Some(error) = &host.error {
            note(&format!("warning: {} cannot back up its VMs: {error}", host.node));
        }
    }
}

fn sheet(RecoverySheetView { repository, location, key }: &RecoverySheetView) -> String {
    format!(
        "Pollux recovery sheet. Keep it outside the cluster: no backup can be restored without it.\n\n\
         Repository:   {repository}\nLocation:     {location}\n{KEY_LABEL} {}\n\n\
         On a new cluster:  pollux repo add {repository} LOCATION --key THIS-FILE\n\
         Without Pollux:    the key is the password for restic\n",
        key.0
    )
}

/// The key on a recovery sheet, in any of its output formats, or else the whole text.
fn key_in(text: &str) -> SecretText {
    let on_sheet = text.split(['\r', '\n']).find_map(|line| line.trim().strip_prefix(KEY_LABEL)).map(str::to_owned);
    let in_data = || {
        let data: serde_json::Value = serde_saphyr::from_str(text).ok()?;
        ["recovery_key", "key"].into_iter().find_map(|field| Some(data.get(field)?.as_str()?.to_owned()))
    };
    SecretText(on_sheet.or_else(in_data).as_deref().unwrap_or(text).trim().to_owned())
}

fn read_key(path: &Path) -> Result<SecretText, CliError> {
    let key = key_in(&read_small_file(path, "the recovery key")?);
    if key.0.is_empty() {
        Err(CliError::usage(format!("{} has no recovery key: it is empty", path.display())))
    } else {
        Ok(key)
    }
}

fn type_key() -> Result<SecretText, CliError> {
    if !io::stdin().is_terminal() {
        return read_key(Path::new("-"));
    }
    note("Type the recovery key from your copy:");
    let mut typed = String::new();
    io::stdin().read_line(&mut typed).map_err(|error| CliError::cannot("read from the terminal", error))?;
    Ok(key_in(&typed))
}

fn repository_table(all: &[RepositoryView]) -> String {
    let row = |repo: &RepositoryView| {
        let mut notes = Vec::new();
        if let Some(time) = repo.as_of {
            notes.push(format!("as of {}", format_time(time)));
        }
        if repo.read_only {
            notes.push("read-only".to_owned());
        }
        if !repo.key_confirmed {
            notes.push("key not confirmed".to_owned());
        }
        let used = repo.used_bytes.map_or("-".into(), bytes);
        let lock = repo.lock_ms.map_or("-".into(), format_ms);
        [repo.name.clone(), repo.location.clone(), used, lock, notes.join(", ")]
    };
    table(["NAME", "LOCATION", "USED", "LOCK", "NOTES"], &[2], all.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_found_in_every_form_that_is_printed() {
        let key = SecretText("ABCD-EFGH".into());
        let view = RecoverySheetView { repository: "vault".into(), location: "/mnt/a: b".into(), key: key.clone() };
        let text = sheet(&view);
        let json = serde_json::to_string_pretty(&view).unwrap();
        for saved in [
            &text,
            &text.replace('\n', "\r\n"),
            &text.replace('\n', "\r"),
            &json,
            "recovery_key: ABCD-EFGH\n",
            " ABCD-EFGH\n",
        ] {
            assert_eq!(key_in(saved).0, key.0, "{saved}");
        }
    }
}
