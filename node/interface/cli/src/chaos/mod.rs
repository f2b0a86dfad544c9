//! `pollux chaos`: fault injection, to test whether VMs survive. The `pollux-chaos` package implements complete runs.

mod forecast;
mod run;

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use pollux_api::{AbortChaosRequest, AllowFaults, ChaosPermissionView, ChaosView, FaultKind, FaultView, InjectFault};
use pollux_state::whole_ms;

use super::{
    CliContext,
    exit::CliError,
    output::{format_time, list, show, table},
};

/// Fault injection commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ChaosSubcommand {
    /// Inject a series of faults into a cluster, and report whether it survived.
    #[command(after_help = run::EXAMPLES)]
    Run(pollux_chaos::options::ChaosRunOptions),
    /// Allow fault injection for a limited time. Without this permission no fault can be injected.
    #[command(after_help = ALLOW_HELP)]
    Allow(ChaosAllowArgs),
    /// Inject a time-limited fault into a node. Requires a permission and a healthy cluster.
    #[command(after_help = INJECT_HELP)]
    Inject(ChaosInjectArgs),
    /// End the injected fault and revoke the permission.
    #[command(after_help = ABORT_HELP)]
    Abort {
        /// Name of the responsible user, for the record.
        #[arg(long, value_name = "WHO")]
        operator: Option<String>,
    },
    /// Show the permission, the active fault, and the effect of each kind of fault.
    List,
}

const ALLOW_HELP: &str = "Example:
  pollux chaos allow 2h --node n2 --node n3 --faults kill,cut \\
      --at-most 6 --operator YOU

This injects no fault yet: see `pollux chaos inject --help`. The permission expires, or ends with `pollux chaos \
    abort`.";

const INJECT_HELP: &str = "Examples:
  pollux chaos inject n2 kill --dry-run
  pollux chaos inject n2 kill --for 2m --accept cron
  pollux chaos inject web kill-vm

Only one node has a fault at a time, and every fault expires. It is refused if `pollux cluster status` shows a problem \
    or a VM would be down, unless you pass a word of the message to --accept.";

const ABORT_HELP: &str = "An unreachable node, such as a partitioned one, ends its fault when the time is up or when \
    its daemon is restarted locally.";

/// Arguments of `chaos allow`.
#[derive(Debug, Args)]
pub(crate) struct ChaosAllowArgs {
    /// Duration of the permission, such as `2h`; at most one day.
    #[arg(value_name = "TIME", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Name of the responsible user; recorded, and shown while a fault is active.
    #[arg(long, value_name = "WHO")]
    operator: String,
    /// Allow faults on this node; repeatable. Without --node and --label: every node.
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Allow faults on nodes with this label; if repeated, nodes must have all labels.
    #[arg(long = "label", value_name = "LABEL")]
    labels: Vec<String>,
    /// Permitted kinds, separated by commas. Without this option: all but `reset`. `pollux chaos list` explains them.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<FaultKindArg>,
    /// Maximum number of faults.
    #[arg(long, default_value_t = 10, value_name = "NUMBER")]
    at_most: u32,
}

/// Arguments of `chaos inject`.
#[derive(Debug, Args)]
pub(crate) struct ChaosInjectArgs {
    /// The node; for `kill-vm`, the VM.
    #[arg(value_name = "NODE|VM")]
    victim: String,
    /// The kind of failure to inject.
    #[arg(value_enum, value_name = "FAULT")]
    fault: FaultKindArg,
    /// Duration, from 1s to 10m. `kill-vm`, `restart`, `crash` and `reset` are instantaneous.
    #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Accept a problem by naming each VM in it or, if it has no VMs, a word of its message; repeatable.
    #[arg(long, value_name = "WORD")]
    accept: Vec<String>,
    /// Only show the impact on each VM and what blocks the fault.
    #[arg(long)]
    dry_run: bool,
}

/// The kinds of faults, each with its effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FaultKindArg {
    /// The daemon and its VMs are killed, and stay down for the duration of the fault.
    Kill,
    /// The process of one VM is killed.
    KillVm,
    /// The daemon is suspended, then resumed. Its VMs keep running but lose their network.
    Pause,
    /// The daemon restarts as for an upgrade.
    Restart,
    /// The node is partitioned from other nodes.
    Cut,
    /// The node's messages to other nodes are delayed.
    Slow,
    /// Some packets between the node and other nodes are dropped.
    Lose,
    /// The node's pools or its log run out of space.
    Full,
    /// The node's pools or its log return I/O errors.
    IoError,
    /// The node's pools or its log are slow.
    IoSlow,
    /// The daemon's clock is an hour ahead. The host's clock is unchanged.
    Clock,
    /// The host reboots immediately, as after a power cut. Must be allowed explicitly.
    Reset,
    /// The daemon alone is killed, and starts again at once. Must be allowed explicitly.
    Crash,
}

impl From<FaultKindArg> for FaultKind {
    fn from(kind: FaultKindArg) -> Self {
        match kind {
            FaultKindArg::Kill => Self::Kill,
            FaultKindArg::KillVm => Self::KillVm,
            FaultKindArg::Pause => Self::Pause,
            FaultKindArg::Restart => Self::Restart,
            FaultKindArg::Cut => Self::Cut,
            FaultKindArg::Slow => Self::Slow,
            FaultKindArg::Lose => Self::Lose,
            FaultKindArg::Full => Self::Full,
            FaultKindArg::IoError => Self::IoError,
            FaultKindArg::IoSlow => Self::IoSlow,
            FaultKindArg::Clock => Self::Clock,
            FaultKindArg::Reset => Self::Reset,
            FaultKindArg::Crash => Self::Crash,
        }
    }
}

/// Runs a subcommand.
pub(crate) async fn run(context: &CliContext, verb: ChaosSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        ChaosSubcommand::Run(verb) => Box::pin(run::run(context, verb)).await,
        ChaosSubcommand::Allow(ChaosAllowArgs { time, operator, nodes, labels, faults, at_most }) => {
            let faults = faults.into_iter().map(FaultKind::from).collect();
            let request = AllowFaults { for_s: time.as_secs(), operator, at_most, nodes, labels, faults };
            show(context.format, &client.allow_faults(&request).await?, text)
        }
        ChaosSubcommand::Inject(verb) => inject(context, verb).await,
        ChaosSubcommand::Abort { operator } => {
            let request = AbortChaosRequest { operator: operator.unwrap_or_default() };
            show(context.format, &client.abort_faults(&request).await?, text)
        }
        ChaosSubcommand::List => {
            show(context.format, &client.chaos().await?, |view| format!("{}\n{}", text(view), effects()))
        }
    }
}

async fn inject(context: &CliContext, verb: ChaosInjectArgs) -> Result<(), CliError> {
    let ChaosInjectArgs { victim, fault, time, accept, dry_run } = verb;
    let for_ms = whole_ms(time);
    let mut request = if fault == FaultKindArg::KillVm {
        InjectFault::kill_vm(victim)
    } else {
        InjectFault::new(victim, fault.into(), for_ms)
    };
    request.accept = accept;

    if dry_run {
        let report = context.client.forecast_fault(&request).await?;
        show(context.format, &report, forecast::text)?;
        return forecast::check_plan(&[report]);
    }
    let injected = context.client.inject_fault(&request).await?;
    show(context.format, &injected, |fault| format!("{}\n", describe_fault(fault)))
}

fn text(view: &ChaosView) -> String {
    let mut rows = match &view.permission {
        None => vec![("allowed", "no faults".to_owned())],
        Some(ChaosPermissionView { left, until, nodes, operator, faults, .. }) => vec![
            ("allowed", format!("{left} more until {}, on {} ({operator})", format_time(*until), nodes.join(", "))),
            ("kinds", faults.iter().copied().map(fault_name).collect::<Vec<_>>().join(", ")),
        ],
    };
    rows.push(("active", view.fault.as_ref().map_or_else(|| "none".to_owned(), describe_fault)));
    list(rows)
}

/// One line with the node, its fault, the end time and the operator.
fn describe_fault(fault: &FaultView) -> String {
    let vm = fault.vm.as_ref().map(|vm| format!(": {vm}")).unwrap_or_default();
    format!("{} is {}{vm}", fault.node, fault.text)
}

fn fault_name(fault: FaultKind) -> String {
    let kind = FaultKindArg::value_variants().iter().find(|kind| FaultKind::from(**kind) == fault);
    kind.and_then(FaultKindArg::to_possible_value).map(|word| word.get_name().to_owned()).unwrap_or_default()
}

/// The kinds of faults, with what each does.
fn effects() -> String {
    let row = |kind: &FaultKindArg| {
        let word = kind.to_possible_value()?;
        Some([word.get_name().to_owned(), word.get_help().map(ToString::to_string).unwrap_or_default()])
    };
    table(["FAULT", "EFFECT"], &[], FaultKindArg::value_variants().iter().filter_map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_permission_and_active_fault() {
        assert!(text(&ChaosView::default()).contains("no faults"));
        let permission = ChaosPermissionView {
            operator: "ada".into(),
            since: 0,
            until: 1_700_000_000_000,
            nodes: vec!["n2".into(), "n3".into()],
            faults: vec![FaultKind::Kill, FaultKind::IoSlow],
            left: 5,
        };
        let fault = FaultView {
            node: "n2".into(),
            fault: FaultKind::Kill,
            vm: None,
            since: 0,
            until: 0,
            operator: "ada".into(),
            aborted: false,
            text: "down on purpose until 14:05:10 UTC (ada)".into(),
        };
        let report = text(&ChaosView { permission: Some(permission), fault: Some(fault) });
        for part in [
            "5 more until 2023-11-14T22:13:20Z, on n2, n3 (ada)",
            "kill, io-slow",
            "n2 is down on purpose until 14:05:10 UTC (ada)",
        ] {
            assert!(report.contains(part), "{part} is missing: {report}");
        }
        assert!(effects().contains("io-error"), "{}", effects());
    }
}
