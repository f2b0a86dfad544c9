//! The time of reads, and the cost of an idle daemon.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use pollux_api::{AddUser, UserRole};
use pollux_bench::median;
use pollux_lab::{LabDaemonState, LabNodeStatus};
use tokio::time::{Instant, sleep};

use super::{
    cluster::{LargeCluster, retry},
    report::{Figure, Goal},
};
use crate::testbed::BenchTestbed;

const IDLE_TIME: Duration = Duration::from_secs(20);
/// `USER_HZ`, the unit of CPU times in `/proc`.
const TICKS_PER_S: f64 = 100.0;
/// For pages of 4 KiB.
const PAGES_PER_MIB: f64 = 256.0;

/// Runs commands on a follower, as a user would.
pub(super) async fn reads(cluster: &LargeCluster<'_>, runs: u32) -> Result<Vec<Figure>> {
    let (leader, _) = cluster.leader("n1").await?;
    let node = if leader == "n2" { "n3" } else { "n2" };
    let host = cluster.lab.host(node)?;
    let api = cluster.api(node)?;
    let user = AddUser {
        name: "bench".into(),
        role: UserRole::Operator,
        tags: Vec::new(),
        networks: Vec::new(),
        all_networks: false,
    };
    let key = api.add_user(&user).await?.key;
    let url = retry("the web UI", async || {
        let port = api.access().await?.ports.into_iter().find(|port| port.node == node);
        port.and_then(|port| port.url).context("its port is closed")
    })
    .await?;

    let pollux = cluster.workspace.programs.pollux.to_string_lossy();
    let header = format!("Authorization: Bearer {key}");
    let pages = ["/", "/vms", "/vms/guest-0000", "/storage", "/backups", "/parts/search?q=guest"];
    let [first, vms, vm, storage, backups, search] = pages.map(|path| format!("{url}{path}"));
    let curl = |url| {
        vec!["curl", "--silent", "--show-error", "--fail", "--insecure", "--noproxy", "*", "--header", &header, url]
    };
    let goal = Some(Goal::AtMost(1.0));
    // Each read has a name, a command, a text that its output must contain, and a goal.
    let reads = [
        ("vm list", vec![&*pollux, "vm", "list"], "guest-0000", goal),
        ("volume list", vec![&*pollux, "volume", "list"], "guest-0000-data", None),
        ("cluster status", vec![&*pollux, "cluster", "status"], "h0", goal),
        ("top", vec![&*pollux, "top", "--once"], "guest-0000", None),
        ("the web UI's first page", curl(&first), "guest-0000", goal),
        ("its page of VMs", curl(&vms), "guest-0000", goal),
        ("its page of one VM", curl(&vm), "guest-0000-data", goal),
        ("its page of storage", curl(&storage), "guest-0000-data", goal),
        ("its page of backups", curl(&backups), "guest-0000", goal),
        ("its search", curl(&search), "guest-0000", goal),
    ];

    let mut figures = Vec::new();
    for (name, argv, expected, goal) in reads {
        let mut times = Vec::new();
        for _ in 0..runs {
            let started = Instant::now();
            let output = BenchTestbed::run_on(&host, &argv)?;
            times.push(started.elapsed().as_secs_f64());
            ensure!(output.contains(expected), "the output of {name} lacks {expected}");
        }
        figures.push((format!("{name}: s"), median(times).context("there were no runs")?, goal));
    }
    Ok(figures)
}

/// The leader, and the costliest of the followers.
pub(super) async fn idle_daemons(cluster: &LargeCluster<'_>) -> Result<Vec<Figure>> {
    let (leader, _) = cluster.leader("n1").await?;
    let nodes = cluster.lab.status()?.nodes;
    let before = nodes.iter().map(usage).collect::<Result<Vec<_>>>()?;
    let started = Instant::now();
    sleep(IDLE_TIME).await;

    let mut figures = Vec::new();
    for (role, leads) in [("leader", true), ("follower", false)] {
        let mut percent = 0.0_f64;
        let mut mib = 0.0_f64;
        for (node, (cpu_before, _)) in nodes.iter().zip(&before) {
            let is_leader = node.name == leader;
            if is_leader != leads {
                continue;
            }
            let (cpu, memory) = usage(node)?;
            percent = percent.max(100.0 * (cpu - cpu_before) / started.elapsed().as_secs_f64());
            mib = mib.max(memory);
        }
        figures.push((format!("idle {role}: % of a core"), percent, Some(Goal::AtMost(2.0))));
        figures.push((format!("idle {role}: MiB resident"), mib, Some(Goal::AtMost(300.0))));
    }
    Ok(figures)
}

/// A daemon's CPU seconds so far, and its resident memory in MiB.
fn usage(node: &LabNodeStatus) -> Result<(f64, f64)> {
    let LabDaemonState::Running { pid } = node.daemon else { anyhow::bail!("the daemon of {} has exited", node.name) };
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The fields after the command's name, which is the second.
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
    let field = |number: usize| {
        let value = fields.get(number - 3).and_then(|text| text.parse::<f64>().ok());
        value.context("a process has no times")
    };
    let user_ticks = field(14)?;
    let kernel_ticks = field(15)?;
    let resident_pages = field(24)?;
    Ok(((user_ticks + kernel_ticks) / TICKS_PER_S, resident_pages / PAGES_PER_MIB))
}
