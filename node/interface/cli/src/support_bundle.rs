//! `pollux debug`: data for a support request.

use std::{
    fs::File,
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use clap::{Args, Subcommand};
use flate2::{Compression, write::GzEncoder};
use pollux_api::ApiError;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    CliContext,
    exit::CliError,
    node::{DEFAULT_FIRMWARE, DEFAULT_QEMU},
    output::{format_time, note, now_ms, show},
};

pub(crate) const BUNDLE_HELP: &str = "\
The bundle has the state of the cluster as this node knows it (also without a quorum), this node's metrics, the \
daemon's log, and the result of `pollux node check`. It has no keys, tokens, guest data or kernel command lines of \
VMs. It does have names and addresses: review it before you share it.";

/// Lines of the daemon's log.
const LOG_LINES: &str = "20000";
/// Replaces kernel command lines, which may contain secrets.
const REDACTED: &str = "(left out)";
/// Data about the host: file name in the bundle, and the command that prints it.
const HOST_COMMANDS: [(&str, &[&str]); 7] = [
    ("daemon.log", &["journalctl", "--unit", "pollux", "--lines", LOG_LINES, "--output", "cat", "--no-pager"]),
    ("kernel.log", &["journalctl", "--dmesg", "--lines", "2000", "--no-pager"]),
    ("addresses", &["ip", "-details", "address"]),
    ("bridges", &["bridge", "-details", "link"]),
    ("disks", &["df", "--human-readable", "--print-type"]),
    ("devices", &["lsblk", "--fs"]),
    ("processes", &["ps", "-eo", "pid,ppid,stat,etimes,rss,pcpu,comm", "--sort=-rss"]),
];

/// Support commands.
#[derive(Debug, Subcommand)]
pub(crate) enum DebugSubcommand {
    /// Write state, logs and metrics to one file for a support request, without secrets.
    #[command(after_help = BUNDLE_HELP)]
    Bundle(SupportBundleArgs),
}

/// Arguments of `debug bundle`.
#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {
    /// Output file [default: pollux-HOST-TIME.tar.gz in the current directory].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct SupportBundleSummary {
    path: PathBuf,
    files: Vec<String>,
    /// Missing parts, each with the reason.
    missing: Vec<String>,
}

/// The archive being written.
struct SupportBundleArchive {
    tar: tar::Builder<GzEncoder<File>>,
    at: u64,
    files: Vec<String>,
    missing: Vec<String>,
}

impl SupportBundleArchive {
    fn add(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.at / 1000);
        self.tar.append_data(&mut header, Path::new("pollux").join(name), bytes)?;
        self.files.push(name.to_owned());
        Ok(())
    }

    fn add_json<T: Serialize>(&mut self, name: &str, value: Result<T, ApiError>) -> io::Result<()> {
        match value {
            Ok(value) => {
                let mut value = serde_json::to_value(value)?;
                redact(&mut value);
                self.add(&format!("{name}.json"), &serde_json::to_vec_pretty(&value)?)?;
            }
            Err(error) => self.missing.push(format!("{name}: {error}")),
        }
        Ok(())
    }
}

pub(crate) async fn run(context: &CliContext, verb: DebugSubcommand) -> Result<(), CliError> {
    let DebugSubcommand::Bundle(SupportBundleArgs { out }) = verb;
    let now = now_ms();
    let path = out.unwrap_or_else(|| {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        PathBuf::from(format!("pollux-{host}-{}.tar.gz", format_time(now).replace(':', "")))
    });
    let failed = |error: io::Error| {
        CliError::cannot(format!("write {}", path.display()), error).hint("give another file with --out")
    };

    // Never overwrite an existing file. The bundle has the VMs' notes, so it is private.
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(failed)?;
    let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut archive = SupportBundleArchive { tar, at: now, files: Vec::new(), missing: Vec::new() };

    note("collecting data; this takes a moment");
    let gathered = async {
        gather(context, &mut archive).await?;
        let missing = archive.missing.join("\n");
        archive.add("missing", missing.as_bytes())?;
        let SupportBundleArchive { tar, files, missing, .. } = archive;
        tar.into_inner()?.finish()?.sync_all()?;
        Ok((files, missing))
    };
    match gathered.await {
        Ok((files, missing)) => show(context.format, &SupportBundleSummary { path, files, missing }, |written| {
            let missing: String = written.missing.iter().map(|what| format!("  without {what}\n")).collect();
            format!("wrote {} with {} files\n{missing}", written.path.display(), written.files.len())
        }),
        Err(error) => {
            // A partial bundle is useless.
            let _ = std::fs::remove_file(&path);
            Err(failed(error))
        }
    }
}

async fn gather(context: &CliContext, archive: &mut SupportBundleArchive) -> io::Result<()> {
    let about = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "kernel": rustix::system::uname().release().to_string_lossy(),
        "at": archive.at,
    });
    archive.add("about.json", &serde_json::to_vec_pretty(&about)?)?;
    let found = context.daemon.check(Path::new(DEFAULT_QEMU), Path::new(DEFAULT_FIRMWARE)).await;
    archive.add_json("check", found.map_err(|error| ApiError::internal(error.to_string())))?;

    // Stale state is better than nothing, and needs no quorum.
    let client = context.client.clone().stale();
    archive.add_json("cluster", client.cluster().await)?;
    archive.add_json("nodes", client.nodes().await)?;
    let vms = client.vms().await;
    let names: Vec<String> = vms.iter().flatten().map(|vm| vm.name.clone()).collect();
    archive.add_json("vms", vms)?;
    for name in names {
        archive.add_json(&format!("why/{name}"), client.why_vm(&name).await)?;
    }
    archive.add_json("volumes", client.volumes().await)?;
    archive.add_json("pools", client.pools().await)?;
    archive.add_json("operations", client.operations().await)?;
    archive.add_json("events", client.events(None, std::time::Duration::ZERO).await)?;
    match client.metrics().await {
        Ok(text) => archive.add("metrics", text.as_bytes())?,
        Err(error) => archive.missing.push(format!("metrics: {error}")),
    }

    for (name, words) in HOST_COMMANDS {
        let [program, arguments @ ..] = words else { continue };
        match Command::new(program).args(arguments).output() {
            Ok(output) if output.status.success() => archive.add(&format!("host/{name}"), &output.stdout)?,
            Ok(output) => archive.missing.push(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim())),
            Err(error) => archive.missing.push(format!("{name}: {program}: {error}")),
        }
    }
    Ok(())
}

/// Redacts possible secrets recursively.
fn redact(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if name == "append" && value.as_str().is_some_and(|words| !words.is_empty()) {
                    *value = REDACTED.into();
                }
                redact(value);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_at_any_depth() {
        let mut value = json!([
            { "name": "web", "append": "password=x", "next": { "append": "y", "initrd": "" } },
            { "append": "" },
        ]);
        redact(&mut value);
        let next = json!({ "append": REDACTED, "initrd": "" });
        assert_eq!(value, json!([{ "name": "web", "append": REDACTED, "next": next }, { "append": "" }]));
    }
}
