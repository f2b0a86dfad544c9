//! `pollux node check`: checks a host's prerequisites before it becomes a node.

use std::path::PathBuf;

use clap::Args;
use pollux_api::{CheckState, CheckView};
use pollux_state_dir::DEFAULT_DIR;

use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::{show, table},
};

/// The QEMU that Debian installs.
pub(crate) const DEFAULT_QEMU: &str = "/usr/bin/qemu-system-x86_64";
pub(crate) const DEFAULT_FIRMWARE: &str = "/usr/share/OVMF";

pub(crate) const AFTER_HELP: &str = "\
Without --peer it contacts no other host, and works before `pollux cluster init` and `pollux node join`. The exit code \
is 4 if a requirement is missing. A node works without the optional parts. --witness checks a machine that only votes (`pollux \
cluster token --witness`).

--peer needs a running cluster. It measures the throughput, latency and MTU of the links to that node, and on both nodes \
the sync latency of the log and the pools and the speed of scans for dirty pages. It then says what to expect of migration, \
lockstep and mirrored volumes. The exit code is 4 if one of them is impossible.";

/// Arguments of `node check`.
#[derive(Debug, Args)]
pub(crate) struct NodeCheckArgs {
    /// Absolute path of the QEMU binary for the guests.
    #[arg(long, env = "POLLUX_QEMU", default_value = DEFAULT_QEMU, value_name = "PATH")]
    qemu: PathBuf,
    /// Directory with the UEFI firmware for the guests.
    #[arg(long, env = "POLLUX_FIRMWARE", default_value = DEFAULT_FIRMWARE, value_name = "DIRECTORY")]
    firmware: PathBuf,
    /// Check the requirements of a witness: a disk with fast, durable flushes.
    #[arg(long)]
    witness: bool,
    /// Measure this node and another one of its cluster, and the links between them.
    #[arg(long, value_name = "NODE", conflicts_with = "witness")]
    pub(crate) peer: Option<String>,
    /// With --witness: its state directory, whose disk is tested.
    #[arg(long, env = "POLLUX_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

pub(crate) async fn run(context: &CliContext, verb: NodeCheckArgs) -> Result<(), CliError> {
    if let Some(peer) = &verb.peer {
        return super::peer_check::run(context, peer).await;
    }
    let found = if verb.witness {
        context.daemon.check_witness(&verb.dir)
    } else {
        let checked = context.daemon.check(&verb.qemu, &verb.firmware).await;
        checked.map_err(|error| CliError::cannot("check this host", error))?
    };
    show(context.format, &found, |found| text(found))?;

    let missing: Vec<&str> =
        found.iter().filter(|check| check.state == CheckState::Missing).map(|check| check.what.as_str()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!("this host does not meet the requirements of a node; missing: {}", missing.join(", "));
    Err(CliError::new(CliExit::Conflict, message))
}

fn text(found: &[CheckView]) -> String {
    let rows = found.iter().map(|check| {
        let state = match check.state {
            CheckState::Ok => "ok",
            CheckState::Optional => "optional",
            CheckState::Missing => "MISSING",
        };
        [check.what.clone(), state.to_owned(), check.found.clone()]
    });
    let todo = found.iter().filter(|check| !check.todo.is_empty());
    let todo: String = todo.map(|check| format!("  {}: {}\n", check.what, check.todo)).collect();
    let head = if todo.is_empty() { "" } else { "\nto do:\n" };
    format!("{}{head}{todo}", table(["WHAT", "STATE", "FOUND"], &[], rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_told_with_what_to_do() {
        let view = |what: &str, state, found: &str, todo: &str| CheckView {
            what: what.into(),
            state,
            found: found.into(),
            todo: todo.into(),
        };
        insta::assert_snapshot!(text(&[
            view("kernel", CheckState::Ok, "Linux 6.12.1", ""),
            view(
                "QEMU",
                CheckState::Missing,
                "/usr/bin/qemu-system-x86_64 does not run",
                "apt install qemu-system-x86",
            ),
            view("UEFI", CheckState::Optional, "there is no UEFI firmware", "apt install ovmf"),
        ]), @r"
        WHAT    STATE     FOUND
        kernel  ok        Linux 6.12.1
        QEMU    MISSING   /usr/bin/qemu-system-x86_64 does not run
        UEFI    optional  there is no UEFI firmware

        to do:
          QEMU: apt install qemu-system-x86
          UEFI: apt install ovmf
        ");
    }
}
