//! `pollux vm protect`: protection of a VM against the loss of its host.

use std::time::Duration;

use clap::{Args, ValueEnum};
use pollux_api::{LockstepPreflight, Protection, SetVm, SetVmProtectionRequest, VmOwnershipPhaseView, VmView};
use pollux_state::limits::THROTTLE_PERCENT;

use super::{
    add_replicas,
    migrate::milliseconds,
    view::{self, blocker_rows, yes_no},
    wait,
};
use crate::{
    CliContext,
    bandwidth_arg::rate_text,
    dry_run::preview_settings,
    exit::{CliError, CliExit},
    output::{format_ms, list, now_ms, show, table},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm protect web lockstep                      # a secondary takes over
  pollux vm protect web lockstep --dry-run            # where, and at what cost
  pollux vm protect web lockstep --max-latency 20ms   # limit the output delay
  pollux vm protect web lockstep --secondary n3       # move the copy to n3
  pollux vm protect web restart                       # it boots on another node
  pollux vm protect web restart --add-replicas        # adds a second replica
  pollux vm protect web none                          # manual recovery only

In lockstep a secondary has a live copy of the VM, and takes over when the primary dies. The VM's output leaves only \
after the secondary has the state of the guest that produced it. This delays each response by a few milliseconds, and \
slows the guest down. It needs three nodes, two of them with a replica of each of the VM's volumes.

With restart the VM reboots on another node, within seconds, and there is no cost until then. It needs three nodes, \
and a replica of each volume on two. While its node has no contact with a majority of the cluster, the VM is paused.

One of the three nodes may be a witness (`pollux cluster token --witness`).";

/// The kinds of protection a VM can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProtectionKind {
    /// No protection.
    None,
    /// A secondary with a live copy takes over.
    Lockstep,
    /// Another node boots it.
    Restart,
}

impl From<ProtectionKind> for Protection {
    fn from(kind: ProtectionKind) -> Self {
        match kind {
            ProtectionKind::None => Self::None,
            ProtectionKind::Lockstep => Self::Lockstep,
            ProtectionKind::Restart => Self::Restart,
        }
    }
}

/// Arguments of `vm protect`.
#[derive(Debug, Args)]
pub(crate) struct ProtectArgs {
    /// Name of the VM.
    name: String,
    /// Kind of protection.
    #[arg(value_enum)]
    kind: ProtectionKind,
    /// Maximum time that the VM's output waits for the secondary. A low limit costs the guest up to half its speed, a
    /// higher one less. By default the guest keeps 80% of its speed. Can be changed at any time.
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    max_latency: Option<u32>,
    /// Suspend protection if the VM is paused for more than this share of the time because it writes or sends more than
    /// the link to its secondary can carry. Protection resumes later. By default the VM stays in lockstep, however slow
    /// it gets.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    max_held_back: Option<u8>,
    /// Preferred secondary. If the VM has another that is in sync, that one stays until the new one is ready.
    #[arg(long, alias = "second-node", value_name = "NODE")]
    secondary: Option<String>,
    /// Validate the change, but change nothing. For lockstep, show the possible secondaries and the expected cost; the
    /// measurement pauses the guest once, for a few milliseconds.
    #[arg(long, conflicts_with_all = ["detach", "max_latency", "max_held_back", "secondary"])]
    dry_run: bool,
    /// First add a replica to each volume that is on one node only, in the pool with the most free space on another
    /// node.
    #[arg(long, conflicts_with = "dry_run")]
    add_replicas: bool,
    /// Do not wait until it is protected.
    #[arg(long)]
    detach: bool,
    /// Maximum time to wait.
    #[arg(long, default_value = "120s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &CliContext, verb: ProtectArgs) -> Result<(), CliError> {
    let client = &context.client;
    if verb.dry_run {
        return preflight(context, &verb).await;
    }

    let request = SetVmProtectionRequest {
        protection: verb.kind.into(),
        max_latency_ms: verb.max_latency,
        max_held_back_percent: verb.max_held_back,
        preferred_secondary: verb.secondary,
    };
    let has_lockstep_options = request.max_latency_ms.is_some()
        || request.max_held_back_percent.is_some()
        || request.preferred_secondary.is_some();
    if has_lockstep_options && verb.kind != ProtectionKind::Lockstep {
        return Err(CliError::usage("--max-latency, --max-held-back and --secondary only apply to lockstep"));
    }

    if verb.add_replicas && verb.kind != ProtectionKind::None {
        add_replicas::add_missing(client, &verb.name).await?;
    }
    let accepted = context.or_suggest_vm(&verb.name, client.protect_vm(&verb.name, &request).await).await?;
    if verb.kind == ProtectionKind::None {
        return show(context.format, &accepted, |vm| format!("VM {} is not protected\n", vm.name));
    }

    let waits = !verb.detach && accepted.phase != VmOwnershipPhaseView::Stopped;
    if waits {
        wait::until_protected(client, accepted, verb.timeout).await?;
    }
    // The response to the change itself is without the rehearsal. The change stands even if the quorum is lost now.
    show_protection(context, &client.clone().stale().vm(&verb.name).await?)
}

/// Prints the protection that a command has left `vm` with.
pub(super) fn show_protection(context: &CliContext, vm: &VmView) -> Result<(), CliError> {
    show(context.format, vm, |vm| format!("VM {}: {}\n", vm.name, view::protection(vm, now_ms())))
}

/// Parses a percentage, as `50` or `50%`.
fn percent(text: &str) -> Result<u8, CliError> {
    let number = text.trim().trim_end_matches('%').trim_end();
    if let Ok(percent) = number.parse()
        && THROTTLE_PERCENT.contains(&percent)
    {
        return Ok(percent);
    }
    let least = THROTTLE_PERCENT.start();
    let most = THROTTLE_PERCENT.end();
    Err(CliError::usage(format!("write it as 50%, from {least}% to {most}%")))
}

/// Shows the effect, or for lockstep its blockers and cost. Exits with the code that the change would return.
async fn preflight(context: &CliContext, ProtectArgs { name, kind, .. }: &ProtectArgs) -> Result<(), CliError> {
    if *kind != ProtectionKind::Lockstep {
        let settings = SetVm { protection: Some((*kind).into()), ..SetVm::default() };
        return preview_settings(context, name, settings, None).await;
    }
    let view = context.or_suggest_vm(name, context.client.protection(name).await).await?;
    show(context.format, &view, preflight_text)?;

    let hint = "nothing was started";
    if !view.fits {
        return Err(CliError::new(CliExit::Conflict, format!("VM {name} cannot be in lockstep now")).hint(hint));
    }
    match view.forecast.and_then(|forecast| forecast.why_not) {
        Some(why) => Err(CliError::new(CliExit::Failed, format!("lockstep of VM {name} would fail: {why}"))
            .hint("wait until the guest writes less, or use a faster link")),
        None => Ok(()),
    }
}

fn preflight_text(view: &LockstepPreflight) -> String {
    let location = view.node.as_deref().map_or_else(|| "is stopped".to_owned(), |node| format!("runs on {node}"));
    let mut text = format!("VM {} {location}; dry run, nothing is started\n\n", view.vm);
    for blocker in &view.obstacles {
        text.push_str(&format!("{}\n\n", blocker.what));
    }
    let rows = view.nodes.iter().flat_map(|candidate| {
        blocker_rows([candidate.node.as_str(), yes_no(candidate.fits), ""], &candidate.obstacles)
    });
    text.push_str(&table(["SECONDARY", "FITS", "WHY NOT"], &[], rows));
    if let Some(why) = &view.no_forecast {
        text.push_str(&format!("\nthere is no forecast of the cost: {why}\n"));
    }
    if let Some(forecast) = &view.forecast {
        let ms = |us: u64| format!("{:.1} ms", Duration::from_micros(us).as_secs_f64() * 1_000.0);
        text += &format!("\nWith {} and the guest's current load:\n", forecast.node);
        text += &list([
            ("first copy", format!("takes {}", format_ms(forecast.copy_ms))),
            ("output", format!("delayed by up to {}", ms(forecast.delay_us))),
            (
                "speed",
                format!("runs {} % of the time, with pauses of {}", forecast.speed_percent, ms(forecast.pause_us)),
            ),
            ("on the wire", rate_text(forecast.wire_bytes_per_s)),
        ]);
        if let Some(warning) = &forecast.warning {
            text += &format!("\nwarning: {warning}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use pollux_api::{Blocker, LockstepForecast, SecondaryCandidateView};

    use super::*;

    #[test]
    fn percentage_parses_with_or_without_sign() {
        for (text, part) in [("50", 50), ("50%", 50), (" 7 % ", 7)] {
            assert_eq!(percent(text), Ok(part), "{text}");
        }
        for text in ["0", "100%", "half", "", "0.5", "-1"] {
            assert!(percent(text).unwrap_err().message.contains("50%"), "{text}");
        }
    }

    #[test]
    fn a_dry_run_names_every_node_and_what_it_would_cost() {
        let candidate = |node: &str, why: &[&str]| SecondaryCandidateView {
            node: node.into(),
            fits: why.is_empty(),
            obstacles: why.iter().map(|why| Blocker::new("memory", *why)).collect(),
        };
        let view = LockstepPreflight {
            vm: "web".into(),
            node: Some("n1".into()),
            fits: true,
            obstacles: Vec::new(),
            nodes: vec![candidate("n2", &["too little memory", "another QEMU"]), candidate("n3", &[])],
            forecast: Some(LockstepForecast {
                node: "n3".into(),
                pause_us: 10_900,
                delay_us: 43_600,
                speed_percent: 75,
                wire_bytes_per_s: 4_000_000,
                copy_ms: 2_100,
                why_not: None,
                warning: None,
            }),
            no_forecast: None,
        };
        insta::assert_snapshot!(preflight_text(&view));
    }
}
