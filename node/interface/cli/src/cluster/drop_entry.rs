//! `pollux cluster drop-entry`: drops a log entry that crashes the daemons.

use std::path::PathBuf;

use clap::Args;
use pollux_state_dir::{DEFAULT_DIR, entry_drop_report::EntryDropReport};

use crate::{CliContext, exit::CliError, output::show};

pub(crate) const LONG_HELP: &str = "\
Drop a log entry that crashes the daemons.

If a bug makes a log entry panic, the daemons stop at that entry and name it. Their guests stay paused. On one of \
these hosts, run `systemctl stop pollux`, this command, and `systemctl start pollux`. Leave the other daemons running: \
they confirm that they have never applied the entry, and then follow by themselves.

The cluster continues from its state before the entry. The requests in that entry and in later ones have no effect.

DANGER: with --unchecked you confirm that the entry had no effect on these nodes. If one of them has applied it and \
acted on it, a guest may run twice, or resume with disks that have changed.";

/// Arguments of `cluster drop-entry`.
#[derive(Debug, Args)]
pub(crate) struct DropEntryArgs {
    /// Index of the entry, as `pollux cluster status` shows it on this host.
    #[arg(value_name = "INDEX")]
    index: u64,
    /// Nodes that are down or cannot tell whether they have applied the entry, separated by commas. Those that are
    /// down must stay down until the cluster works again.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    unchecked: Vec<String>,
    /// The node's state directory: identity, log and keys.
    #[arg(long, env = "POLLUX_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

pub(crate) async fn run(context: &CliContext, verb: DropEntryArgs) -> Result<(), CliError> {
    let report = context.daemon.drop_entry(&verb.dir, verb.index, &verb.unchecked).await?;
    show(context.format, &report, |report: &EntryDropReport| {
        format!(
            "dropped: {}\nnext: `systemctl start pollux`, here; the other hosts follow. Please report this bug\n",
            report.description
        )
    })
}
