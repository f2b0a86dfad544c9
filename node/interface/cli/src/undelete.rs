//! `pollux vm undelete` and `pollux volume undelete`.

use clap::Args;
use pollux_api::{ApiError, DeletedView, ErrorCode, ErrorKind, Undelete};

use crate::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{age, bytes, format_time, note, now_ms, show, table},
};

/// Arguments of `vm undelete` and `volume undelete`.
#[derive(Debug, Args)]
pub(crate) struct UndeleteArgs {
    /// The name that it had, or the ID of a volume; without one, all that can be undeleted are listed.
    #[arg(value_name = "OLD")]
    name: Option<String>,
    /// Another name for it.
    #[arg(long = "as", value_name = "NEW", requires = "name")]
    new_name: Option<String>,
}

/// True if the cluster keeps what is deleted. Older ones do not.
pub(crate) async fn is_supported(context: &CliContext) -> Result<bool, ApiError> {
    match context.client.deleted().await {
        Err(error) if error.kind == ErrorKind::NotFound || error.code == ErrorCode::UpgradeRequired => Ok(false),
        // Only newer clusters have users with limits.
        Err(error) if error.code == ErrorCode::PermissionDenied => Ok(true),
        listed => listed.map(|_| true),
    }
}

/// What becomes of the data of a deletion.
pub(crate) enum Outlook {
    Recycled,
    /// The user has asked for that, or the cluster has no recycle bin.
    Final,
    /// The recycle bin cannot keep it, for this reason.
    NotKept(String),
}

impl Outlook {
    /// That of deleting these volumes. `now`: the user does without the recycle bin.
    pub(crate) async fn of(context: &CliContext, volumes: &[impl AsRef<str> + Sync], now: bool) -> Self {
        if now || !is_supported(context).await.unwrap_or(false) {
            return Self::Final;
        }
        let pools = context.client.pools().await.unwrap_or_default();
        for name in volumes {
            let volume = context.client.volume(name.as_ref()).await;
            if let Some(why) = volume.ok().and_then(|volume| volume.undelete_obstacle(&pools)) {
                return Self::NotKept(why);
            }
        }
        Self::Recycled
    }

    /// Has the user confirm the deletion of `name`, which `what` describes. With `yes`, only a surprise is printed.
    pub(crate) fn confirm(&self, what: &str, kind: &str, name: &str, yes: bool) -> Result<(), CliError> {
        let outlook = match self {
            Self::Recycled => "It can be undeleted for a day, unless its space is needed earlier.".to_owned(),
            Self::Final => "This cannot be undone.".to_owned(),
            Self::NotKept(why) => format!("This cannot be undone, because {why}."),
        };
        if !yes {
            return confirm(&format!("{what} {outlook}"), kind, name, "if you are sure");
        }
        if matches!(self, Self::NotKept(_)) {
            note(&outlook);
        }
        Ok(())
    }
}

pub(crate) async fn vm(context: &CliContext, UndeleteArgs { name, new_name }: UndeleteArgs) -> Result<(), CliError> {
    let Some(name) = name else {
        return show(context.format, &context.client.deleted().await?.vms, |all| deleted_table(all));
    };
    let vm = context.client.undelete_vm(&name, &Undelete { name: new_name }).await?;
    show(context.format, &vm, |vm| format!("VM {0} is undeleted; start it with `pollux vm start {0}`\n", vm.name))
}

pub(crate) async fn volume(
    context: &CliContext,
    UndeleteArgs { name, new_name }: UndeleteArgs,
) -> Result<(), CliError> {
    let Some(name) = name else {
        return show(context.format, &context.client.deleted().await?.volumes, |all| deleted_volumes_table(all));
    };
    let volume = context.client.undelete_volume(&name, &Undelete { name: new_name }).await?;
    show(context.format, &volume, |volume| format!("volume {} is undeleted\n", volume.name))
}

/// `pollux volume purge`.
pub(crate) async fn purge_volume(context: &CliContext, name: &str) -> Result<(), CliError> {
    let before = context.client.deleted().await?.volumes;
    let left = context.client.purge_volume(name).await?.volumes;
    let purged = before.iter().find(|volume| volume.name == name || volume.id.to_string() == name);
    show(context.format, &left, |_| match purged {
        Some(DeletedView { name, vms, .. }) if !vms.is_empty() => {
            format!("deleted volume {name} is purged, and with it deleted VM {}\n", vms.join(", "))
        }
        Some(_) | None => format!("deleted volume {name} is purged\n"),
    })
}

fn cells(entry: &DeletedView) -> [String; 4] {
    [entry.name.clone(), format_time(entry.deleted), bytes(entry.size_bytes), age(entry.expires, now_ms())]
}

fn deleted_table(all: &[DeletedView]) -> String {
    table(["NAME", "DELETED", "SIZE", "PURGED IN"], &[2], all.iter().map(cells))
}

fn deleted_volumes_table(all: &[DeletedView]) -> String {
    let row = |entry: &DeletedView| {
        let [name, deleted, size, expires] = cells(entry);
        [name, deleted, size, expires, entry.id.to_string(), entry.vms.join(", ")]
    };
    table(["NAME", "DELETED", "SIZE", "PURGED IN", "ID", "DELETED VM"], &[2, 4], all.iter().map(row))
}
