//! `pollux chaos`: faults on purpose, to see whether VMs survive them. A run of them is the work of the package `pollux-chaos`.

mod forecast;
mod run;

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use pollux_api::{AbortFaults, AllowFaults, ChaosView, FaultKind, FaultView, InjectFault};

use super::{
    Context,
    exit::Failure,
    output::{list, moment, show, table},
};

/// Verbs about faults on purpose.
#[derive(Debug, Subcommand)]
pub(crate) enum Chaos {
    /// Break a cluster on purpose, and tell whether it held.
    #[command(after_help = run::EXAMPLES)]
    Run(run::Run),
    /// Permit faults on purpose for a time. Without a permission nobody can break a node.
    #[command(after_help = ALLOW)]
    Allow(Allow),
    /// Break a node on purpose, for a time. That needs a permission, and a cluster that is well.
    #[command(after_help = INJECT)]
    Inject(Inject),
    /// End the fault on purpose, and withdraw the permission.
    #[command(after_help = ABORT)]
    Abort {
        /// Name of the user who decides this; recorded.
        #[arg(long, value_name = "WHO")]
        operator: Option<String>,
    },
    /// Show the permission, the fault in force, and the effect of each kind of fault.
    List,
}

const ALLOW: &str = "Example:
  pollux chaos allow 2h --node n2 --node n3 --faults kill,cut \\
      --at-most 6 --operator YOU

It breaks nothing yet: see `pollux chaos inject --help`. The permission ends by itself, or with `pollux chaos abort`.";

const INJECT: &str = "Examples:
  pollux chaos inject n2 kill --dry-run
  pollux chaos inject n2 kill --for 2m --accept cron
  pollux chaos inject web kill-vm

One node has a fault at a time, and each ends by itself. It is refused for any problem in `pollux cluster status`, and for any VM that would be down,
unless you accept that by a word in the message.";

const ABORT: &str = "A node that cannot hear of this, such as one that is cut off, ends its fault when its time is over, or its daemon is restarted there.";

/// Arguments of `chaos allow`.
#[derive(Debug, Args)]
pub(crate) struct Allow {
    /// Validity of the permission, such as `2h`; a day at most.
    #[arg(value_name = "TIME", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Name of the user who is responsible; recorded, and shown while a node is broken.
    #[arg(long, value_name = "WHO")]
    operator: String,
    /// A node that may have faults; repeatable. Without --node and --label: every node.
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Nodes with this label may have faults; repeated: with all of them.
    #[arg(long = "label", value_name = "LABEL")]
    labels: Vec<String>,
    /// Permitted kinds, separated by commas. Without this option: all but `reset`. `pollux chaos list` explains them.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Kind>,
    /// Greatest number of faults.
    #[arg(long, default_value_t = 10, value_name = "NUMBER")]
    at_most: u32,
}

/// Arguments of `chaos inject`.
#[derive(Debug, Args)]
pub(crate) struct Inject {
    /// The node; for `kill-vm`, the VM.
    #[arg(value_name = "NODE|VM")]
    victim: String,
    /// The fault.
    #[arg(value_enum, value_name = "FAULT")]
    fault: Kind,
    /// Its length, from 1s to 10m. `kill-vm`, `restart` and `reset` are over at once.
    #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Accept a problem by the name of each VM in it, or by a word in one without VMs; repeatable.
    #[arg(long, value_name = "WORD")]
    accept: Vec<String>,
    /// Change nothing: show the fate of each VM, and the reasons against the fault.
    #[arg(long)]
    dry_run: bool,
}

/// The kinds of faults, each with its effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// The daemon and its VMs die, and stay away for the time of the fault.
    Kill,
    /// The process of one VM dies.
    KillVm,
    /// The daemon stops, and wakes up again. Its VMs run, and lose their network.
    Pause,
    /// The daemon restarts as for an upgrade.
    Restart,
    /// Nothing passes between the node and others.
    Cut,
    /// Messages of the node reach others later.
    Slow,
    /// Some of what passes between the node and others is lost.
    Lose,
    /// The node's pools, or its log, have no room.
    Full,
    /// The node's pools, or its log, fail.
    IoError,
    /// The node's pools, or its log, are slow.
    IoSlow,
    /// The daemon's clock is an hour ahead. That of the host stays right.
    Clock,
    /// The host reboots at once, as after a power cut. A permission has to name this one.
    Reset,
}

impl From<Kind> for FaultKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Kill => Self::Kill,
            Kind::KillVm => Self::KillVm,
            Kind::Pause => Self::Pause,
            Kind::Restart => Self::Restart,
            Kind::Cut => Self::Cut,
            Kind::Slow => Self::Slow,
            Kind::Lose => Self::Lose,
            Kind::Full => Self::Full,
            Kind::IoError => Self::IoError,
            Kind::IoSlow => Self::IoSlow,
            Kind::Clock => Self::Clock,
            Kind::Reset => Self::Reset,
        }
    }
}

/// Runs a verb.
pub(crate) async fn run(context: &Context, verb: Chaos) -> Result<(), Failure> {
    let Context { client, format, .. } = context;
    let view = match verb {
        Chaos::Run(verb) => return Box::pin(run::run(context, verb)).await,
        Chaos::Allow(Allow { time, operator, nodes, labels, faults, at_most }) => {
            let faults = faults.into_iter().map(FaultKind::from).collect();
            let request = AllowFaults { for_s: time.as_secs(), operator, at_most, nodes, labels, faults };
            client.allow_faults(&request).await?
        }
        Chaos::Inject(Inject { victim, fault, time, accept, dry_run }) => {
            let for_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            let request = if fault == Kind::KillVm {
                InjectFault::kill_vm(victim)
            } else {
                InjectFault::new(victim, fault.into(), for_ms)
            };
            let request = InjectFault { accept, ..request };
            if dry_run {
                let told = client.forecast_fault(&request).await?;
                show(*format, &told, forecast::text)?;
                return forecast::judge_all(&[told]);
            }
            let begun = client.inject_fault(&request).await?;
            return show(*format, &begun, |fault| format!("{}\n", told(fault)));
        }
        Chaos::Abort { operator } => {
            client.abort_faults(&AbortFaults { operator: operator.unwrap_or_default() }).await?
        }
        Chaos::List => {
            return show(*format, &client.chaos().await?, |view| format!("{}\n{}", text(view), effects()));
        }
    };
    show(*format, &view, text)
}

fn text(view: &ChaosView) -> String {
    let permission = view.permission.as_ref().map_or_else(
        || "no faults".to_owned(),
        |it| {
            let (nodes, until) = (it.nodes.join(", "), moment(it.until));
            format!("{} more until {until}, on {nodes} ({})", it.left, it.operator)
        },
    );
    let mut rows = vec![("allowed", permission)];
    if let Some(it) = &view.permission {
        rows.push(("kinds", it.faults.iter().copied().map(name).collect::<Vec<_>>().join(", ")));
    }
    rows.push(("in force", view.fault.as_ref().map_or_else(|| "none".to_owned(), told)));
    list(rows)
}

/// `n2 is down on purpose until 14:05:10 UTC (ada)`
fn told(fault: &FaultView) -> String {
    let vm = fault.vm.as_ref().map(|vm| format!(": {vm}")).unwrap_or_default();
    format!("{} is {}{vm}", fault.node, fault.text)
}

fn name(fault: FaultKind) -> String {
    let kind = Kind::value_variants().iter().find(|kind| FaultKind::from(**kind) == fault);
    kind.and_then(Kind::to_possible_value).map(|word| word.get_name().to_owned()).unwrap_or_default()
}

/// The kinds of faults, with what each does.
fn effects() -> String {
    let row = |kind: &Kind| {
        let word = kind.to_possible_value()?;
        Some([word.get_name().to_owned(), word.get_help().map(ToString::to_string).unwrap_or_default()])
    };
    table(["FAULT", "EFFECT"], &[], Kind::value_variants().iter().filter_map(row))
}

#[cfg(test)]
mod tests {
    use pollux_api::PermissionView;

    use super::*;

    #[test]
    fn who_allowed_what_is_said_and_what_is_broken_now() {
        assert!(text(&ChaosView::default()).contains("no faults"));
        let permission = PermissionView {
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
        let told = text(&ChaosView { permission: Some(permission), fault: Some(fault) });
        for part in [
            "5 more until 2023-11-14T22:13:20Z, on n2, n3 (ada)",
            "kill, io-slow",
            "n2 is down on purpose until 14:05:10 UTC (ada)",
        ] {
            assert!(told.contains(part), "{part} is missing: {told}");
        }
        assert!(effects().contains("io-error"), "{}", effects());
    }
}
