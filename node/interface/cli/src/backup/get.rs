//! `pollux backup get`: files or a whole disk from a backup.
//!
//! The daemon serves the disks over NBD, and this command passes them to a tool through private sockets. libguestfs
//! reads the guest's file systems in a VM of its own, so the host's kernel never parses them.

use std::{
    ffi::OsString,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use clap::Args;
use pollux_api::{ApiError, BackupDetailView, BackupView, ErrorCode, vm_file::VmSpecFile};
use pollux_http::client::ApiClient;
use serde::Serialize;
use tokio::{net::UnixListener, process::Command, task::JoinSet};

use super::{choice::BackupChoice, describe, printable};
use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::show,
    polling::unless_interrupted,
};

pub(super) const EXAMPLES: &str = "Examples:
  pollux backup get web /etc/fstab /var/www --to .
  pollux backup get web /reports --mount /dev/sdb1 --at 2026-12-20
  pollux backup get web --disk web-data --to data.raw

Files need `guestfish` on this machine (Debian: libguestfs-tools), and a disk needs `qemu-img`. Nothing is \
overwritten.";

/// Arguments of `backup get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    choice: BackupChoice,
    /// Files and directories, by their absolute paths in the guest.
    #[arg(value_name = "PATH", required_unless_present = "disk", conflicts_with = "disk")]
    paths: Vec<String>,
    /// Copy this whole disk to a raw image instead; see `pollux backup show`.
    #[arg(long, value_name = "DISK")]
    disk: Option<String>,
    /// The directory for the copies, or the file for a disk.
    #[arg(long, value_name = "PATH", default_value = ".")]
    to: PathBuf,
    /// The device with the file system, such as /dev/sdb1 for the second disk; by default those of the guest's
    /// operating system.
    #[arg(long, value_name = "DEVICE", conflicts_with = "disk")]
    mount: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(crate) struct CopiedFromBackup {
    backup: BackupView,
    files: Vec<PathBuf>,
}

pub(super) async fn run(context: &CliContext, verb: GetArgs) -> Result<(), CliError> {
    let client = &context.client;
    let backup = verb.choice.find(&context.client).await?;
    let detail = client.backup(&backup.repository, &backup.id).await?;
    let disks = choose_disks(&verb, &detail)?;
    let targets = targets(&verb)?;
    let staging = staging_dir(&targets[0])?;

    let sockets = private_directory().tempdir().map_err(|error| CliError::cannot("create a directory", error))?;
    let mut bridges = JoinSet::new();
    let mut addresses = Vec::new();
    for (number, disk) in disks.into_iter().enumerate() {
        let path = sockets.path().join(number.to_string());
        let listener = UnixListener::bind(&path).map_err(|error| CliError::cannot("create a socket", error))?;
        bridges.spawn(bridge(listener, client.clone(), backup.clone(), disk));
        addresses.push(pollux_api::request_codec::segment(&path.to_string_lossy()));
    }

    let staged = |target: &PathBuf| staging.path().join(target.file_name().unwrap_or_default());
    let tool = match &verb.disk {
        Some(_) => {
            let source = format!("nbd+unix:///?socket={}", addresses[0]);
            let arguments = ["convert", "-f", "raw", "-O", "raw", &source].map(OsString::from).into_iter();
            run_tool("qemu-img", "qemu-utils", arguments.chain([staged(&targets[0]).into()]).collect())
        }
        None => run_tool("guestfish", "libguestfs-tools", guestfish_arguments(&verb, &addresses, staging.path())),
    };
    let copy = async {
        tokio::select! {
            result = tool => result,
            Some(Ok(error)) = bridges.join_next() => Err(error),
        }
    };
    unless_interrupted(copy, || CliError::new(CliExit::Interrupted, "nothing was copied")).await?;

    for target in &targets {
        make_private(&staged(target))
            .and_then(|()| fs::rename(staged(target), target))
            .map_err(|error| CliError::cannot(format!("create {}", target.display()), error))?;
    }
    show(context.format, &CopiedFromBackup { backup, files: targets }, |copied| {
        let source = describe(&copied.backup);
        copied.files.iter().map(|file| format!("{} is copied from the {source}\n", file.display())).collect()
    })
}

/// A temporary directory that other users cannot enter.
fn private_directory() -> tempfile::Builder<'static, 'static> {
    let mut builder = tempfile::Builder::new();
    builder.prefix(".pollux-").permissions(Permissions::from_mode(0o700));
    builder
}

/// Leaves access to a copy to its owner alone. That hides the content of a directory too, which keeps the guest's modes.
fn make_private(path: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    // The guest has chosen a link's target, which would be a file of this machine.
    if metadata.is_symlink() {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(metadata.permissions().mode() & 0o700))
}

/// A temporary directory beside `target`. The tool writes there, so that a copy that fails leaves nothing behind.
fn staging_dir(target: &Path) -> Result<tempfile::TempDir, CliError> {
    let parent = match target.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let absolute = std::path::absolute(parent).unwrap_or_else(|_| parent.into());
    let staging = private_directory().tempdir_in(absolute);
    staging.map_err(|error| CliError::usage(format!("cannot write to {}: {error}", parent.display())))
}

/// The disks that the tool gets, in the guest's order.
fn choose_disks(verb: &GetArgs, detail: &BackupDetailView) -> Result<Vec<String>, CliError> {
    let all: Vec<String> = detail.disks.iter().map(|disk| disk.name.clone()).collect();
    match &verb.disk {
        Some(disk) if all.contains(disk) => Ok(vec![disk.clone()]),
        Some(disk) => {
            let error = ApiError::new(ErrorCode::BackupNotFound, format!("the backup has no disk {disk}"));
            Err(error.hint(format!("choose one of these: {}", all.join(", "))).into())
        }
        None if all.is_empty() => Err(ApiError::new(ErrorCode::BackupNotFound, "the backup has no disks").into()),
        None => Ok(VmSpecFile::parse(&detail.definition).map_or(all, |file| file.volumes)),
    }
}

/// The files that are to be created; at least one.
fn targets(verb: &GetArgs) -> Result<Vec<PathBuf>, CliError> {
    let in_directory = |path: &String| match Path::new(path).file_name() {
        Some(name) if path.starts_with('/') => Ok(verb.to.join(name)),
        _ => Err(CliError::usage(format!("{path:?} is not the absolute path of a file or directory in the guest"))
            .hint("write it like /etc/fstab, also for Windows")),
    };
    let targets = match &verb.disk {
        Some(disk) if verb.to.is_dir() => vec![verb.to.join(format!("{disk}.raw"))],
        Some(_) => vec![verb.to.clone()],
        None => verb.paths.iter().map(in_directory).collect::<Result<_, CliError>>()?,
    };

    for (index, target) in targets.iter().enumerate() {
        if target.symlink_metadata().is_ok() || targets[..index].contains(target) {
            let error = ApiError::new(
                ErrorCode::AlreadyExists,
                format!("{} exists already, or is named twice", target.display()),
            );
            return Err(error.hint("choose another place: --to PATH").into());
        }
    }
    Ok(targets)
}

fn guestfish_arguments(verb: &GetArgs, addresses: &[String], to: &Path) -> Vec<OsString> {
    let mut arguments = vec!["--ro".to_owned(), "--format=raw".to_owned()];
    arguments.extend(addresses.iter().map(|address| format!("--add=nbd://?socket={address}")));
    arguments.push(match &verb.mount {
        Some(device) => format!("--mount={device}:/:ro"),
        None => "--inspector".to_owned(),
    });
    arguments.extend(["--".to_owned(), "copy-out".to_owned()]);
    arguments.extend(verb.paths.iter().map(|path| path.trim_end_matches('/').to_owned()));
    arguments.into_iter().map(OsString::from).chain([to.into()]).collect()
}

/// Runs a program to its end. `package` is the Debian package to suggest if it is missing.
async fn run_tool(program: &str, package: &str, arguments: Vec<OsString>) -> Result<(), CliError> {
    let mut command = Command::new(program);
    command.args(arguments).env("LIBGUESTFS_BACKEND", "direct").stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            return CliError::cannot(format!("run {program}"), error);
        }
        let missing = ApiError::new(ErrorCode::HostIncompatible, format!("this machine has no {program}"));
        missing.hint(format!("install it: `apt install {package}`")).into()
    })?;
    if output.status.success() {
        return Ok(());
    }
    let message = format!(
        "{program} has failed, and nothing was copied: {}",
        printable(String::from_utf8_lossy(&output.stderr).trim())
    );
    Err(CliError::new(CliExit::Failed, message)
        .hint("for files, check the paths and --mount; after a read error, run `pollux repo verify`"))
}

/// Connects each client of a socket to the daemon's NBD server. Returns only an error.
async fn bridge(listener: UnixListener, client: ApiClient, backup: BackupView, disk: String) -> CliError {
    let mut connections = JoinSet::new();
    loop {
        let mut local = match listener.accept().await {
            Ok((local, _)) => local,
            Err(error) => return CliError::cannot("accept a connection", error),
        };
        match client.backup_disk(&backup.repository, &backup.id, &disk).await {
            // The tool reports a connection that breaks.
            Ok(mut remote) => {
                connections.spawn(async move { tokio::io::copy_bidirectional(&mut local, &mut remote).await });
            }
            Err(error) => return error.into(),
        }
    }
}
