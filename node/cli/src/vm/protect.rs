//! `pollux vm protect`: protection of a VM against the loss of its host.

use std::time::Duration;

use clap::{Args, ValueEnum};
use pollux_api::{LockstepPreflight, Phase, ProtectVm, Protection};
use pollux_state::limits::HELD_BACK_PERCENT;

use super::{
    super::{
        Context,
        exit::{Exit, Failure},
        output::{list, now_ms, show, span, table},
        rate::rate_text,
        suggest,
    },
    migrate::milliseconds,
    replicas, view, wait,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm protect web lockstep                      # a second node takes over
  pollux vm protect web lockstep --dry-run            # where, and at what cost
  pollux vm protect web lockstep --max-latency 20ms   # output waits no longer
  pollux vm protect web lockstep --second-node n3     # move the copy to n3
  pollux vm protect web restart                       # it boots on another node
  pollux vm protect web restart --add-replicas        # adds a second replica
  pollux vm protect web none                          # it waits for you

In lockstep a second node has a live copy of the VM, and takes over when the first one dies. The VM's output leaves only after the second
node has the state of the guest that produced it. This delays each answer by some milliseconds, and slows the guest down. It needs three
nodes, two of them with a replica of each of the VM's volumes.
With restart the VM boots afresh on another node, within seconds, and there is no cost until then. It needs three nodes, and a replica of
each volume on two. While its node has no contact with a majority of the cluster, the VM is paused.
One of the three nodes may be a witness (`pollux cluster token --witness`).";

/// The kinds of protection a VM can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// No protection.
    None,
    /// A second node with a live copy takes over.
    Lockstep,
    /// Another node boots it.
    Restart,
}

impl From<Kind> for Protection {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::None => Self::None,
            Kind::Lockstep => Self::Lockstep,
            Kind::Restart => Self::Restart,
        }
    }
}

/// Arguments of `vm protect`.
#[derive(Debug, Args)]
pub(crate) struct Protect {
    /// Name of the VM.
    name: String,
    /// Kind of protection.
    #[arg(value_enum)]
    kind: Kind,
    /// Longest delay of the VM's output, which waits for the second node. A short delay costs the guest up to half of its speed, a longer one
    /// less. Without this option the guest keeps four fifths of its speed. Can be changed at any time.
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    max_latency: Option<u32>,
    /// Suspend the protection if the VM is paused for more than this share of the time because it writes or sends more than the link to its
    /// second node carries. Protection resumes later. Without this option the VM stays in lockstep, however slow it gets.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    max_held_back: Option<u8>,
    /// Preferred second node. If the VM has another one now, it is unprotected during the change.
    #[arg(long, value_name = "NODE")]
    second_node: Option<String>,
    /// Start nothing: show the possible second nodes and the expected cost. The measurement pauses the guest once, for some milliseconds.
    #[arg(long, conflicts_with_all = ["detach", "max_latency", "max_held_back", "second_node"])]
    dry_run: bool,
    /// First add a replica to each volume that is on one node only, in the pool with the most free space on another node.
    #[arg(long, conflicts_with = "dry_run")]
    add_replicas: bool,
    /// Do not wait until it is protected.
    #[arg(long)]
    detach: bool,
    /// Longest wait.
    #[arg(long, default_value = "120s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &Context, verb: Protect) -> Result<(), Failure> {
    let client = &context.client;
    if verb.dry_run {
        return rehearse(context, &verb).await;
    }
    let Protect { max_latency: max_latency_ms, max_held_back: max_held_back_percent, second_node, .. } = verb;
    let wish = ProtectVm { protection: verb.kind.into(), max_latency_ms, max_held_back_percent, second_node };
    if verb.kind != Kind::Lockstep && wish != (ProtectVm { protection: wish.protection, ..ProtectVm::default() }) {
        return Err(Failure::usage("--max-latency, --max-held-back and --second-node only apply to lockstep"));
    }
    if verb.add_replicas && verb.kind != Kind::None {
        replicas::add_where_alone(client, &verb.name).await?;
    }
    let accepted = match client.protect_vm(&verb.name, &wish).await {
        Ok(vm) => vm,
        Err(error) => return Err(suggest::for_vm(client, &verb.name, error).await),
    };
    if verb.kind == Kind::None {
        return show(context.format, &accepted, |vm| format!("VM {} is not protected\n", vm.name));
    }
    let waits = !verb.detach && accepted.phase != Phase::Stopped;
    let vm = if waits { wait::until_protected(client, accepted, verb.timeout).await? } else { accepted };
    show(context.format, &vm, |vm| format!("VM {}: {}\n", vm.name, view::protection(vm, now_ms())))
}

/// A part of a whole, as `50` or `50%`.
fn percent(text: &str) -> Result<u8, Failure> {
    let number = text.trim().trim_end_matches('%').trim_end();
    let part = number.parse().ok().filter(|part| HELD_BACK_PERCENT.contains(part));
    let (least, most) = (HELD_BACK_PERCENT.start(), HELD_BACK_PERCENT.end());
    part.ok_or_else(|| Failure::usage(format!("write it as 50%, from {least}% to {most}%")))
}

/// Shows the obstacles and the cost of lockstep. The exit code is the one with which the protection itself would fail.
async fn rehearse(context: &Context, Protect { name, kind, .. }: &Protect) -> Result<(), Failure> {
    match kind {
        Kind::None => {
            return Err(Failure::usage("--dry-run needs a kind of protection to try: `lockstep`"));
        }
        Kind::Restart => {
            let todo = format!("`pollux vm why {name}` lists the nodes that could start it");
            return Err(Failure::usage("--dry-run only applies to lockstep").todo(todo));
        }
        Kind::Lockstep => {}
    }
    let view = match context.client.protection(name).await {
        Ok(view) => view,
        Err(error) => return Err(suggest::for_vm(&context.client, name, error).await),
    };
    show(context.format, &view, expected)?;
    let stays = "nothing was started";
    if !view.fits {
        return Err(Failure::new(Exit::Conflict, format!("VM {name} cannot be in lockstep now")).todo(stays));
    }
    match view.forecast.and_then(|forecast| forecast.why_not) {
        Some(why) => Err(Failure::new(Exit::Failed, format!("lockstep of VM {name} would fail: {why}"))
            .todo("wait until the guest writes less, or use a faster link")),
        None => Ok(()),
    }
}

fn expected(view: &LockstepPreflight) -> String {
    let place = view.node.as_deref().map_or_else(|| "is stopped".to_owned(), |node| format!("runs on {node}"));
    let mut text = format!("VM {} {place}; dry run, nothing is started\n\n", view.vm);
    for obstacle in &view.obstacles {
        text.push_str(&format!("{}\n\n", obstacle.what));
    }
    let rows = view.nodes.iter().flat_map(|node| {
        let fits = if node.fits { "yes" } else { "no" };
        let mut reasons = node.obstacles.iter().map(|obstacle| obstacle.what.clone());
        let first = [node.node.clone(), fits.to_owned(), reasons.next().unwrap_or_default()];
        // The same columns, without the node again.
        std::iter::once(first).chain(reasons.map(|why| [" ".to_owned(), " ".to_owned(), why])).collect::<Vec<_>>()
    });
    text.push_str(&table(["SECOND NODE", "FITS", "WHY NOT"], &[], rows));
    if let Some(why) = &view.no_forecast {
        text.push_str(&format!("\nthere is no forecast of the cost: {why}\n"));
    }
    if let Some(forecast) = &view.forecast {
        let ms = |us: u64| format!("{:.1} ms", Duration::from_micros(us).as_secs_f64() * 1_000.0);
        text.push_str(&format!(
            "\nWith {} and the guest's current load:\n{}",
            forecast.node,
            list([
                ("first copy", format!("takes {}", span(forecast.copy_ms))),
                ("output", format!("delayed by up to {}", ms(forecast.delay_us))),
                (
                    "speed",
                    format!("runs {} % of the time, with pauses of {}", forecast.speed_percent, ms(forecast.pause_us))
                ),
                ("on the wire", rate_text(forecast.wire_bytes_per_s)),
            ])
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use pollux_api::{BesideView, LockstepForecast, Obstacle};

    use super::*;

    #[test]
    fn a_part_is_a_number_with_or_without_its_sign() {
        for (text, part) in [("50", 50), ("50%", 50), (" 7 % ", 7)] {
            assert_eq!(percent(text), Ok(part), "{text}");
        }
        for text in ["0", "100%", "half", "", "0.5", "-1"] {
            assert!(percent(text).unwrap_err().message.contains("50%"), "{text}");
        }
    }

    #[test]
    fn a_dry_run_names_every_node_and_what_it_would_cost() {
        let beside = |node: &str, why: &[&str]| BesideView {
            node: node.into(),
            fits: why.is_empty(),
            obstacles: why.iter().map(|why| Obstacle::new("memory", *why)).collect(),
        };
        let view = LockstepPreflight {
            vm: "web".into(),
            node: Some("n1".into()),
            fits: true,
            obstacles: Vec::new(),
            nodes: vec![beside("n2", &["too little memory", "another QEMU"]), beside("n3", &[])],
            forecast: Some(LockstepForecast {
                node: "n3".into(),
                pause_us: 10_900,
                delay_us: 43_600,
                speed_percent: 75,
                wire_bytes_per_s: 4_000_000,
                copy_ms: 2_100,
                why_not: None,
            }),
            no_forecast: None,
        };
        insta::assert_snapshot!(expected(&view));
    }
}
