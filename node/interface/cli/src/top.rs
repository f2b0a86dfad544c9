//! `pollux top`: a live view of the cluster.
//!
//! Each refresh is an independent query to any node, so a daemon restart does no harm.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Args;
use pollux_api::{
    ApiError, ClusterView, Desired, OperationView, Protection, ReplicaState, ResourceUsageSample, UsageView,
    VmOwnershipPhaseView, VmRunStateView, VmView, VolumeHealth, VolumeView,
};
use pollux_display::natural_order::NaturalKey;
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time};

use super::{
    CliContext,
    exit::CliError,
    output::{OutputFormat, bytes, emit, format_ms, mib, now_ms, pluralize, show, table},
    terminal::{RawModeGuard, read_keys},
    vm::view::{location, state, time_in_state},
};

pub(crate) const AFTER_HELP: &str =
    "Press q or Ctrl-C to quit. Without a terminal, or with --once, the view is printed once.";

/// A page of guest memory, in bytes.
const PAGE_BYTES: u64 = 4096;
/// State of a node counts as current if its last contact with the leader is no older than this, in milliseconds.
const STALE_AFTER_MS: u64 = 5_000;
/// Number of problems shown; `pollux cluster status` lists all.
const PROBLEMS_MAX: usize = 3;
/// Lines of a terminal that does not report its height.
const DEFAULT_HEIGHT: usize = 24;
/// Escape sequences: enter the alternate screen without line wrapping, leave it, and clear it.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const CLEAR: &str = "\x1b[H\x1b[2J";
/// Q, Ctrl-C and Ctrl-D.
const QUIT_KEYS: [u8; 4] = [b'q', b'Q', 3, 4];

/// Arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Refresh interval.
    #[arg(long, short = 'd', value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
    every: Duration,
    /// Print the view once, and exit.
    #[arg(long)]
    once: bool,
}

/// The data of one refresh.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TopRefreshData {
    cluster: ClusterView,
    vms: Vec<VmView>,
    volumes: Vec<VolumeView>,
    operations: Vec<OperationView>,
    usage: UsageView,
}

pub(crate) async fn run(context: &CliContext, verb: TopArgs) -> Result<(), CliError> {
    if verb.once || context.format != OutputFormat::Table || !io::stdout().is_terminal() {
        return show(context.format, &fetch_overview(context).await?, |overview| frame(overview, now_ms()));
    }
    // Fail before entering the alternate screen, so that the error stays visible.
    fetch_overview(context).await?;
    let raw = RawModeGuard::enter().map_err(|error| CliError::cannot("put the terminal into raw mode", error))?;
    let mut typed = read_keys().map_err(|error| CliError::cannot("read the keyboard", error))?;
    emit(ENTER)?;
    let ended = watch(context, verb.every, &mut typed).await;
    emit(LEAVE)?;
    drop(raw);
    ended
}

async fn watch(context: &CliContext, every: Duration, typed: &mut mpsc::Receiver<Vec<u8>>) -> Result<(), CliError> {
    loop {
        let text = match fetch_overview(context).await {
            Ok(overview) => frame(&overview, now_ms()),
            Err(error) => format!("{error}\n{}\n", error.todo),
        };
        emit(&format!("{CLEAR}{}", fit_height(&text, height())))?;
        let until = time::Instant::now() + every;
        loop {
            tokio::select! {
                () = time::sleep_until(until) => break,
                // In raw mode Ctrl-C is a key like others.
                keys = typed.recv() => match keys {
                    Some(keys) if !keys.iter().any(|key| QUIT_KEYS.contains(key)) => {}
                    Some(_) | None => return Ok(()),
                },
            }
        }
    }
}

async fn fetch_overview(context: &CliContext) -> Result<TopRefreshData, ApiError> {
    // Must work without a quorum, when it is needed most.
    let client = &context.client.clone().stale();
    // An older daemon has none.
    let usage = async { Ok(client.usage().await.unwrap_or_default()) };
    let (cluster, vms, volumes, operations, usage) =
        tokio::try_join!(client.cluster(), client.vms(), client.volumes(), client.operations(), usage)?;
    Ok(TopRefreshData { cluster, vms, volumes, operations, usage })
}

fn height() -> usize {
    rustix::termios::tcgetwinsize(io::stdout()).map_or(DEFAULT_HEIGHT, |size| usize::from(size.ws_row))
}

/// As many lines as the screen has, for a terminal in raw mode.
fn fit_height(text: &str, height: usize) -> String {
    text.lines().take(height.saturating_sub(1)).flat_map(|line| [line, "\r\n"]).collect()
}

fn frame(overview: &TopRefreshData, now: u64) -> String {
    let TopRefreshData { cluster, vms, volumes, operations, usage } = overview;
    let mut sections = vec![headline(cluster), node_table(cluster, vms, usage)];

    let active: Vec<_> = operations.iter().filter(|operation| operation.result.is_none()).map(operation_row).collect();
    if !active.is_empty() {
        let head = ["MIGRATING", "FROM", "TO", "PHASE", "SENT", "LEFT", "SPEED", "WRITTEN"];
        sections.push(table(head, &[4, 5, 6, 7], active));
    }

    let degraded: Vec<_> =
        volumes.iter().filter(|volume| volume.health != VolumeHealth::Ready).map(degraded_row).collect();
    if !degraded.is_empty() {
        sections.push(table(["VOLUME", "IN SYNC", "MISSING"], &[2], degraded));
    }

    sections.push(vm_table(vms, usage, now));
    sections.join("\n")
}

/// A line about the whole cluster, and its first problems.
fn headline(cluster: &ClusterView) -> String {
    let leader = cluster.leader.as_deref().unwrap_or("none");
    let staleness = match cluster.touched_ms {
        Some(ms) if ms > STALE_AFTER_MS => format!("AS OF {} AGO: ", format_ms(ms)),
        _ => String::new(),
    };
    let nodes = pluralize(cluster.nodes.len() as u64, "node");
    let all_vms = pluralize(cluster.vms, "VM");
    let problems = match cluster.problems.len() {
        0 => "no problems".to_owned(),
        many => pluralize(many as u64, "problem"),
    };
    let mut text =
        format!("{staleness}{nodes}, leader {leader}; {all_vms}, {} running; {problems}\n", cluster.vms_running);

    for problem in cluster.problems.iter().take(PROBLEMS_MAX) {
        text.push_str(&format!("  ! {}\n", problem.what));
    }
    let more = cluster.problems.len().saturating_sub(PROBLEMS_MAX);
    if more > 0 {
        text.push_str(&format!("  and {more} more: `pollux cluster status`\n"));
    }
    text
}

fn node_table(cluster: &ClusterView, vms: &[VmView], usage: &UsageView) -> String {
    let rows = cluster.nodes.iter().map(|node| {
        let here: Vec<&VmView> = vms.iter().filter(|vm| vm.node.as_deref() == Some(&node.name)).collect();
        let allocated: u64 = here.iter().map(|vm| vm.memory_mib).sum();
        let [busy, used, disk, wait, net] = usage_cells(usage.nodes.get(&node.name));
        let name = node.name.clone();
        let health = super::node::health(node.health).to_owned();
        let heard = node.silent_ms.map(format_ms).unwrap_or_default();
        [name, health, heard, here.len().to_string(), mib(allocated), mib(node.memory_mib), used, busy, disk, wait, net]
    });
    let head = ["NODE", "HEALTH", "HEARTBEAT", "VMS", "ALLOCATED", "MEMORY", "USED", "BUSY", "DISK/S", "WAIT", "NET/S"];
    table(head, &[2, 3, 4, 5, 6, 7, 8, 9, 10], rows)
}

fn vm_table(vms: &[VmView], usage: &UsageView, now: u64) -> String {
    // VMs with problems come first, then those that run well. Stopped ones would only push them off the screen.
    let mut all: Vec<&VmView> = vms.iter().collect();
    all.sort_by_cached_key(|vm| {
        let runs_well = vm.runtime == VmRunStateView::Running && !vm.at_risk;
        let is_at_rest = vm.phase == VmOwnershipPhaseView::Stopped && vm.desired == Desired::Stopped;
        (is_at_rest, runs_well, NaturalKey::of(&vm.name))
    });

    let rows = all.iter().map(|vm| {
        let [busy, used, disk, wait, net] = usage_cells(usage.vms.get(&vm.name));
        let time = time_in_state(vm, now).unwrap_or_default();
        let cpus = vm.vcpus.to_string();
        let name = vm.name.clone();
        let memory = mib(vm.memory_mib);
        [name, state(vm), location(vm), time, cpus, memory, used, busy, disk, wait, net, lockstep(vm)]
    });
    let head = ["VM", "STATE", "WHERE", "FOR", "CPUS", "MEMORY", "USED", "BUSY", "DISK/S", "WAIT", "NET/S", "LOCKSTEP"];
    table(head, &[3, 4, 5, 6, 7, 8, 9, 10], rows)
}

/// CPU, memory, disk throughput, disk latency and network.
fn usage_cells(usage: Option<&ResourceUsageSample>) -> [String; 5] {
    let Some(usage) = usage else { return Default::default() };
    [
        format!("{:.0} %", usage.cpu_percent),
        bytes(usage.memory_bytes),
        bytes(usage.read_bytes_per_s.saturating_add(usage.written_bytes_per_s)),
        usage.wait_us.map(|us| format!("{}.{}ms", us / 1_000, us % 1_000 / 100)).unwrap_or_default(),
        bytes(usage.received_bytes_per_s.saturating_add(usage.sent_bytes_per_s)),
    ]
}

fn operation_row(operation: &OperationView) -> [String; 8] {
    let progress = operation.progress.clone().unwrap_or_default();
    let written = progress.dirty_pages_per_s * PAGE_BYTES;
    let phase = if progress.phase.is_empty() { operation.phase.clone() } else { progress.phase.clone() };
    [
        operation.vm.clone(),
        operation.from.clone(),
        operation.to.clone(),
        phase,
        bytes(progress.sent_bytes),
        bytes(progress.pages_left * PAGE_BYTES),
        format!("{:.0} MiB/s", progress.mib_per_s),
        format!("{}/s", bytes(written)),
    ]
}

fn degraded_row(volume: &VolumeView) -> [String; 3] {
    let in_sync = volume.replicas.iter().filter(|replica| replica.state == ReplicaState::Insync).count();
    let lacks = volume.replicas.iter().filter_map(|replica| replica.lacks_bytes).fold(0, u64::saturating_add);
    [volume.name.clone(), format!("{in_sync} of {}", volume.replicas.len()), bytes(lacks)]
}

/// The VM's secondary and output delay.
fn lockstep(vm: &VmView) -> String {
    let Some(secondary) = &vm.secondary else {
        return match (vm.at_risk, vm.protection) {
            (false, _) => String::new(),
            (true, Protection::Lockstep) => "at risk".to_owned(),
            (true, Protection::Restart | Protection::None) => "no; its restart is at risk".to_owned(),
        };
    };
    if !secondary.protects {
        return format!("copying to {}", secondary.node);
    }
    if vm.at_risk {
        return format!("{}, at risk", secondary.node);
    }
    match secondary.cost {
        Some(cost) => {
            let ms = f64::from(cost.delay_us_p50) / 1_000.0;
            format!("{}, output delayed by {ms:.1} ms, speed {} %", secondary.node, cost.speed_percent)
        }
        None => secondary.node.clone(),
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::{LockstepCost, NodeView, OperationKind, Problem, ProblemCode, ProgressView, SecondaryView};
    use pollux_fixtures::api_views::{self, OPERATION, web};

    use super::*;

    use crate::cluster::tests::degraded_cluster;

    const NOW: u64 = 1_700_000_090_000;

    #[test]
    fn one_screen_has_what_matters_first() {
        let node = |name: &str| NodeView { name: name.into(), silent_ms: Some(40), ..api_views::node() };
        let cost = LockstepCost {
            epochs_per_10_s: 100,
            pause_us_p50: 900,
            pause_us_p99: 1_900,
            delay_us_p50: 8_400,
            delay_us_p99: 9_000,
            stall_ms_max: 12,
            speed_percent: 91,
            held_back_percent: 0,
            held_bytes: 0,
            epoch_bytes: 4096,
            clock_behind_ms: 0,
        };
        let secondary = SecondaryView {
            node: "n2".into(),
            protects: true,
            since: NOW,
            leaves: false,
            successor: None,
            cost: Some(cost),
            comparison: None,
        };
        let db = VmView { name: "db".into(), since: NOW - 7_200_000, secondary: Some(secondary), ..web() };
        let lost = VmView { since: NOW - 5_000, runtime: VmRunStateView::Unknown, node: Some("n2".into()), ..web() };
        let progress = ProgressView {
            phase: "copying".into(),
            sent_bytes: 3 << 30,
            pages_left: 1 << 16,
            mib_per_s: 900.0,
            dirty_pages_per_s: 2_560,
            ..ProgressView::default()
        };
        let used = ResourceUsageSample {
            cpu_percent: 12.4,
            memory_bytes: 200 << 20,
            read_bytes_per_s: 1 << 20,
            written_bytes_per_s: 2 << 20,
            wait_us: Some(1_250),
            sent_bytes_per_s: 900,
            ..ResourceUsageSample::default()
        };
        let down = Problem::new(ProblemCode::NodeDown, "node n2 is down: nothing heard from it for 40 s", "");
        let data = api_views::volume("data", &["n1:fast", "n2:fast"]);
        let overview = TopRefreshData {
            usage: UsageView { nodes: [("n1".into(), used)].into(), vms: [("db".into(), used)].into() },
            cluster: ClusterView { nodes: vec![node("n1"), node("n2")], problems: vec![down], ..degraded_cluster() },
            vms: vec![db, lost],
            volumes: vec![VolumeView { health: VolumeHealth::Degraded, ..data }],
            operations: vec![OperationView {
                id: OPERATION.into(),
                kind: OperationKind::Migrate,
                vm: "db".into(),
                from: "n1".into(),
                to: "n2".into(),
                blackout_ms_max: 300,
                bandwidth: None,
                allow_throttle: false,
                phase: "moving".into(),
                cancel: false,
                started: 0,
                ended: None,
                result: None,
                reason: None,
                code: None,
                report: None,
                progress: Some(progress),
                copy: None,
                left: Vec::new(),
                volumes_left: Vec::new(),
                rebuild: false,
                trigger: None,
            }],
        };
        let text = frame(&overview, NOW);
        insta::assert_snapshot!(text, @r"
        2 nodes, leader n1; 2 VMs, 1 running; 1 problem
          ! node n2 is down: nothing heard from it for 40 s

        NODE  HEALTH  HEARTBEAT  VMS  ALLOCATED   MEMORY     USED  BUSY   DISK/S   WAIT  NET/S
        n1    alive        40ms    1    256 MiB  8.0 GiB  200 MiB  12 %  3.0 MiB  1.2ms  900 B
        n2    alive        40ms    1    256 MiB  8.0 GiB        -     -        -      -      -

        MIGRATING  FROM  TO  PHASE       SENT     LEFT      SPEED     WRITTEN
        db         n1    n2  copying  3.0 GiB  256 MiB  900 MiB/s  10.0 MiB/s

        VOLUME  IN SYNC  MISSING
        data    2 of 2       0 B

        VM   STATE    WHERE    FOR  CPUS   MEMORY     USED  BUSY   DISK/S   WAIT  NET/S  LOCKSTEP
        web  unknown  n2         -     1  256 MiB        -     -        -      -      -  -
        db   running  n1     2h00m     1  256 MiB  200 MiB  12 %  3.0 MiB  1.2ms  900 B  n2, output delayed by 8.4 ms, speed 91 %
        ");
        assert_eq!(fit_height(&text, 4).lines().count(), 3, "the last line of a terminal would scroll it");
    }
}
