//! `scale`: a cluster of 100 hosts with thousands of VMs, on one machine.
//!
//! Five daemons are real. They vote, keep their logs on disk, and are drained, so that they run no VMs. This process
//! plays the other hosts over QUIC ([`played_host`]): they have no QEMU and no disks. Each of the five racks has one of
//! the voters. Every VM has a NIC, restart protection, and two volumes with replicas in two racks.

mod cluster;
mod etcd;
mod failures;
mod played_host;
mod played_rpcs;
mod played_statuses;
mod quiet_cluster;
pub(crate) mod report;
mod throughput;

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use clap::Args;
use pollux_lab::Lab;
use tokio::runtime::Runtime;

use self::{
    cluster::{LargeCluster, VOTERS},
    report::{Figure, Goal, ScaleRow},
    throughput::{CLIENTS, ChangeRates, PerClients},
};
use crate::testbed::BenchWorkspace;

#[derive(Args)]
pub(crate) struct ScaleBenchOptions {
    /// The number of running VMs; may be given several times.
    #[arg(long, default_values_t = [500, 5_000, 8_000], value_parser = clap::value_parser!(u32).range(1..=8_000))]
    vms: Vec<u32>,
    /// The number of hosts, including the five real ones.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(15..=250))]
    hosts: u16,
    /// Measurements of each speed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// The duration of each measurement of changes per second.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// The etcd server.
    #[arg(long, env = "ETCD", default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
}

/// Measures a new cluster of each size.
pub(crate) fn run(workspace: &BenchWorkspace, options: &ScaleBenchOptions) -> Result<Vec<ScaleRow>> {
    let mut rows = Vec::new();
    for vms in options.vms.iter().copied() {
        eprintln!("bench: {} hosts and {vms} VMs", options.hosts);
        // Not in `/run`, where syncs usually cost nothing.
        let lab = workspace.lab_up(VOTERS, 1, Some(workspace.files.join(format!("lab-{vms}"))))?;
        // The runtime's threads inherit the namespace, and with it the nodes' network.
        let measure = || Runtime::new()?.block_on(Box::pin(measure(workspace, &lab, options, vms)));
        rows.extend(lab.host("n1")?.in_netns(measure)??);
        Lab::down(lab.name())?;
    }
    Ok(rows)
}

async fn measure(
    workspace: &BenchWorkspace,
    lab: &Lab,
    options: &ScaleBenchOptions,
    vms: u32,
) -> Result<Vec<ScaleRow>> {
    let runs = options.runs;
    let time = Duration::from_secs(options.seconds);
    // First, while no played host competes for the CPUs.
    let puts = etcd::puts_per_s(lab, &options.etcd, runs, time).await?;
    let cluster = LargeCluster::form(workspace, lab, options.hosts).await?;
    let empty = throughput::measure(&cluster, runs, time).await?;
    cluster.populate(vms).await?;
    let full = throughput::measure(&cluster, runs, time).await?;

    let mut figures = throughput_figures(&full, &empty, puts);
    figures.extend(quiet_cluster::reads(&cluster, runs).await?);
    figures.extend(quiet_cluster::idle_daemons(&cluster).await?);
    figures.extend(failures::power_cut(&cluster).await?);
    figures.extend(failures::rack_loss(&cluster).await?);
    Ok(figures.into_iter().map(|(metric, value, goal)| ScaleRow { vms, metric, value, goal }).collect())
}

/// The rates of the full cluster, and their ratios to those of the empty one and to etcd's `puts`.
fn throughput_figures(full: &ChangeRates, empty: &ChangeRates, puts: PerClients) -> Vec<Figure> {
    let kinds = [("API changes", full.api, empty.api), ("hosts' proposals", full.hosts, empty.hosts)];
    let mut figures = Vec::new();
    for (index, clients) in CLIENTS.into_iter().enumerate() {
        figures.push((format!("etcd's puts per second, {clients} clients"), puts[index], None));
        for (kind, full_rates, empty_rates) in kinds {
            let name = format!("{kind}, {clients} clients");
            let rate = full_rates[index];
            figures.extend([
                (format!("{name}: per second"), rate, None),
                (format!("{name}: x an empty cluster"), rate / empty_rates[index], Some(Goal::AtLeast(0.8))),
                (format!("{name}: x etcd"), rate / puts[index], Some(Goal::AtLeast(1.0))),
            ]);
        }
    }
    figures.push(("VMs created with a volume: per second".into(), full.creations, None));
    figures.push(("VMs created with a volume: x an empty cluster".into(), full.creations / empty.creations, None));
    figures
}
