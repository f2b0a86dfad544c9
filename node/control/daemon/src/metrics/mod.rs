//! Defines this node's Prometheus metrics.
//!
//! ```text
//!   a migration or proposal ends --- record ---> recorder <--- sample --- GET /metrics
//! ```
//!
//! The recorder is process-wide; without one (tests, the simulator) recording does nothing. Everything in [`ALL`] is
//! exported from the start, at zero if necessary, so that alert rules always have data. The exceptions are per-VM and
//! per-volume series, which exist while the object is in use here, and those of this node's pools. Other labels are
//! bounded by the number of nodes, API values or refusal reasons. A test checks `docs/metrics.md` against this table.

pub(crate) mod async_runtime_stalls;
mod migrations;
mod per_object;
mod sample;

use std::{net::SocketAddr, time::Duration};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};

pub(crate) use migrations::{CountedMigrations, count_migrations, migrations_from};
pub(crate) use per_object::{BackupMetricsSample, HEALTHS, PoolMetricsSample, VolumeMetricsSample};
pub(crate) use sample::{CompletedFailoverSample, MetricsSample, PHASES, RUNTIMES, RaftMetricsSample, float};

/// Type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricKind {
    /// Only rises, until the daemon is started again.
    Counter,
    /// Goes up and down.
    Gauge,
    /// Distribution of a measured value.
    Histogram,
}

/// A metric definition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) kind: MetricKind,
    /// Its labels, separated by spaces.
    #[cfg_attr(not(test), expect(dead_code, reason = "only tests read it, to check the docs and the output"))]
    pub(crate) labels: &'static str,
    pub(crate) help: &'static str,
}

macro_rules! metrics {
    ($($constant:ident = $kind:ident $name:literal [$labels:literal] $help:literal;)*) => {
        $(pub(crate) const $constant: &str = $name;)*
        /// All metrics, in display order.
        pub(crate) const ALL: &[Metric] =
            &[$(Metric { name: $name, kind: MetricKind::$kind, labels: $labels, help: $help },)*];
    };
}

metrics! {
    BUILD_INFO = Gauge "pollux_build_info" ["version qemu accelerator"] "Always 1 once the daemon has started; the labels name the versions on this node.";
    INCARNATION = Gauge "pollux_node_incarnation" [""] "Incarnation of the daemon: the number of its starts; 0 until the cluster has recorded this one.";
    RUNTIME_STALL = Histogram "pollux_runtime_stall_seconds" [""] "Stalls of the daemon of 0.2 s or more, which delay heartbeats and guest traffic.";
    PANICS = Counter "pollux_panics_total" ["work"] "Panics that the daemon has survived, by the kind of work that they ended. Each is a bug.";

    VMS = Gauge "pollux_vms" ["phase"] "VMs of the cluster by ownership, as known on this node.";
    VMS_HERE = Gauge "pollux_vms_here" ["runtime"] "VMs that this node owns, by their current state.";
    VMS_FAILING = Gauge "pollux_vms_failing" [""] "VMs of the cluster that should run but fail to start.";
    VMS_AT_RISK = Gauge "pollux_vms_at_risk" [""] "Running VMs of the cluster that are to be protected, but would not survive the loss of a host now. Only the leader also asks the hosts what they lack.";
    VMS_UNPROTECTED = Gauge "pollux_vms_unprotected_seconds" ["period"] "Summed time for which the existing VMs were at risk: since midnight UTC (today), and overall (total).";
    VMS_PROTECTED = Gauge "pollux_vms_protected" ["kind"] "VMs of the cluster that are to survive the loss of their host.";
    FAILOVER_PROVEN = Gauge "pollux_failover_proven_timestamp_seconds" ["kind"] "Time at which a VM of the cluster last survived the loss of its host, in seconds since 1970; 0: never.";
    FAILOVER_OUTAGE = Gauge "pollux_failover_outage_seconds" ["kind"] "Duration of that VM's outage.";
    FAULT_ON_PURPOSE = Gauge "pollux_fault_on_purpose" ["node"] "1 while a node of the cluster has an injected fault.";
    QEMU_PROCESSES = Gauge "pollux_qemu_processes" [""] "QEMU processes on this node, including standbys.";
    MEMORY_BUDGET = Gauge "pollux_memory_budget_bytes" [""] "The memory budget of this node's daemon.";
    MEMORY_RESERVED = Gauge "pollux_memory_reserved_bytes" [""] "The part of that budget that is reserved: the base share, and the shares of lockstep pairs.";
    MEMORY_USED = Gauge "pollux_memory_used_bytes" [""] "Anonymous memory that the daemon uses. Guest memory is not part of it.";
    RESTORES_WAITING = Gauge "pollux_restores_waiting" [""] "Volumes whose restore waits for others on this node to free a buffer.";

    MOVES_STARTED = Counter "pollux_moves_started_total" [""] "Accepted migrations from this node.";
    MOVES_ENDED = Counter "pollux_moves_ended_total" ["result"] "Finished migrations from this node.";
    MOVES_UNDER_WAY = Gauge "pollux_moves_under_way" [""] "Unfinished migrations from this node.";
    MOVE_PAUSE = Histogram "pollux_move_pause_seconds" [""] "Guest pause in migrations from this node.";
    MOVE_BLACKOUT = Histogram "pollux_move_blackout_seconds" [""] "Time without a frame from the guest in migrations from this node, as clients see it.";
    MOVE_TIME = Histogram "pollux_move_seconds" [""] "Duration of successful migrations from this node.";
    MOVE_ROUNDS = Histogram "pollux_move_rounds" [""] "Passes over memory in successful migrations from this node.";
    MOVE_BYTES = Counter "pollux_move_sent_bytes_total" [""] "Bytes sent over the network by successful migrations from this node.";
    MOVE_PENDING = Gauge "pollux_move_pending_bytes" [""] "Guest memory that active migrations from this node still have to send.";
    MOVE_RATE = Gauge "pollux_move_rate_bytes_per_second" [""] "Guest memory sent per second by active migrations from this node.";
    MOVE_DIRTY = Gauge "pollux_move_dirty_bytes_per_second" [""] "Guest memory dirtied per second during migrations from this node.";

    VOLUMES = Gauge "pollux_volumes" ["health"] "Volumes of the cluster by health, as known on this node.";
    VOLUME_SIZE = Gauge "pollux_volume_size_bytes" ["volume"] "Size of a volume that this node uses.";
    VOLUME_IN_SYNC = Gauge "pollux_volume_replicas_in_sync" ["volume"] "Its replicas that are in sync and reachable.";
    VOLUME_REPLICAS = Gauge "pollux_volume_replicas" ["volume"] "All its replicas.";
    VOLUME_LACKS = Gauge "pollux_volume_lacking_bytes" ["volume"] "Missing bytes of its replicas that are not in sync, in total.";
    VOLUME_OPEN = Gauge "pollux_volume_open_requests" ["volume"] "Open requests of its guest.";
    VOLUME_TROUBLED = Gauge "pollux_volume_troubled" ["volume"] "1 if its guest's last request failed.";
    VOLUME_DIFFERS = Gauge "pollux_volume_differing_bytes" ["volume"] "Bytes that differed between its replicas in the last comparison by this node.";
    VOLUME_COMPARED = Gauge "pollux_volume_compared_timestamp_seconds" ["volume"] "Time of that comparison, in seconds since 1970; 0: none since the daemon started.";
    POOL_SIZE = Gauge "pollux_pool_size_bytes" ["pool"] "Size of a pool of this node.";
    POOL_FREE = Gauge "pollux_pool_free_bytes" ["pool"] "Free space of the pool.";
    POOL_USED = Gauge "pollux_pool_used_bytes" ["pool"] "Space used by replicas in the pool.";
    POOL_READY = Gauge "pollux_pool_ready" ["pool"] "0 if the pool cannot be used.";
    BACKUP_FAILED = Gauge "pollux_backup_job_failed_tasks" ["backup_job"] "Backups and restore tests of the job whose last attempt has failed.";
    BACKUP_OVERDUE = Gauge "pollux_backup_job_overdue_tasks" ["backup_job"] "Backups of the job that have not finished in time.";
    BACKUP_PENDING = Gauge "pollux_backup_job_pending_tasks" ["backup_job"] "Tasks of the job that are queued or running.";
    VM_BACKUP = Gauge "pollux_vm_last_backup_timestamp_seconds" ["vm"] "Time of the newest backup of a VM that runs or will start here.";
    VM_CPU = Counter "pollux_vm_cpu_seconds_total" ["vm"] "CPU time of the QEMU of a VM that runs here. This and the following reset with each QEMU process.";
    VM_MEMORY = Gauge "pollux_vm_memory_bytes" ["vm"] "Memory that its guest has written to.";
    VM_READ = Counter "pollux_vm_read_bytes_total" ["vm"] "Bytes read from its disks.";
    VM_WRITTEN = Counter "pollux_vm_written_bytes_total" ["vm"] "Bytes written to them.";
    VM_REQUESTS = Counter "pollux_vm_disk_requests_total" ["vm"] "Completed requests to them.";
    VM_WAITED = Counter "pollux_vm_disk_wait_seconds_total" ["vm"] "Time that those requests took.";
    VM_RECEIVED = Counter "pollux_vm_received_bytes_total" ["vm"] "Bytes received by its NICs.";
    VM_SENT = Counter "pollux_vm_sent_bytes_total" ["vm"] "Bytes sent by its NICs.";

    GATE_FRAMES = Counter "pollux_gate_frames_total" ["direction outcome"] "Frames of guests on this node, by outcome.";
    GATE_BYTES = Counter "pollux_gate_bytes_total" ["direction"] "Bytes of the frames that passed.";

    TERM = Gauge "pollux_raft_term" [""] "Current Raft term of this node.";
    IS_LEADER = Gauge "pollux_raft_is_leader" [""] "1 if this node is the leader.";
    HAS_LEADER = Gauge "pollux_raft_has_leader" [""] "1 if this node knows the leader.";
    VOTERS = Gauge "pollux_raft_voters" [""] "Number of voters.";
    LOG_INDEX = Gauge "pollux_raft_log_index" ["what"] "Index of the last entry in this node's log, applied, in its snapshot.";
    LOG_WRITABLE = Gauge "pollux_raft_log_writable" [""] "0 if this node cannot write its log: it then accepts no changes, and its VMs keep running.";
    LOG_FREE = Gauge "pollux_raft_log_free_bytes" [""] "Free space on the file system of this node's log, without the reserve.";
    LEADER_CHANGES = Counter "pollux_raft_leader_changes_total" [""] "Changes of the leader that this node has seen.";
    TERMS = Counter "pollux_raft_terms_total" [""] "New Raft terms that this node has seen.";
    ELECTIONS = Counter "pollux_raft_elections_total" [""] "Elections in which this node was a candidate.";
    SPURIOUS_ELECTIONS = Counter "pollux_raft_spurious_elections_total" [""] "Elections that this node lost as a candidate.";
    TOUCHED = Gauge "pollux_raft_touched_seconds" [""] "Seconds since the last contact of this node with a leader.";
    PROPOSAL = Histogram "pollux_proposal_seconds" ["outcome"] "Time until the cluster committed a change requested by this node, including retries.";

    PEERS = Gauge "pollux_link_peers" ["class"] "Other nodes to which this node has a connection.";
    CONNECTIONS = Counter "pollux_link_connections_total" ["side"] "Connections opened between daemons.";
    SERVED = Counter "pollux_link_served_total" ["what"] "Calls, sessions and joins that this node served.";
    REFUSALS = Counter "pollux_link_refusals_total" ["why"] "Requests from other nodes that this node refused or aborted, by reason.";
}

/// Latency buckets, in seconds.
const SECONDS: [f64; 12] = [0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0];
/// Migration duration buckets, in seconds.
const MIGRATION_SECONDS: [f64; 10] = [0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 1800.0];
const ROUNDS: [f64; 8] = [1.0, 2.0, 3.0, 5.0, 8.0, 13.0, 21.0, 34.0];

/// Outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProposalOutcomeMetricLabel {
    Applied,
    Refused,
    Unknown,
}

impl ProposalOutcomeMetricLabel {
    const ALL: [Self; 3] = [Self::Applied, Self::Refused, Self::Unknown];

    const fn as_label(self) -> &'static str {
        match self {
            Self::Applied => "applied",
            Self::Refused => "refused",
            Self::Unknown => "unknown",
        }
    }
}

/// Installs the process-wide recorder. A second daemon in the process would share the first one's.
pub(crate) fn install() -> Result<PrometheusHandle, BuildError> {
    let recorder = recorder()?;
    let handle = recorder.handle();
    // If one is already installed, its owner exports the values.
    let _ = ::metrics::set_global_recorder(recorder);
    register();
    Ok(handle)
}

/// A recorder with buckets for each histogram. Without them, it would export a summary instead.
fn recorder() -> Result<PrometheusRecorder, BuildError> {
    let bounds = |name: &str| Matcher::Full(name.to_owned());
    Ok(PrometheusBuilder::new()
        .set_buckets_for_metric(bounds(MOVE_PAUSE), &SECONDS)?
        .set_buckets_for_metric(bounds(MOVE_BLACKOUT), &SECONDS)?
        .set_buckets_for_metric(bounds(RUNTIME_STALL), &SECONDS)?
        .set_buckets_for_metric(bounds(PROPOSAL), &SECONDS)?
        .set_buckets_for_metric(bounds(MOVE_TIME), &MIGRATION_SECONDS)?
        .set_buckets_for_metric(bounds(MOVE_ROUNDS), &ROUNDS)?
        .build_recorder())
}

/// Describes all metrics and initializes the counted ones to zero.
fn register() {
    for metric in ALL {
        match metric.kind {
            MetricKind::Counter => ::metrics::describe_counter!(metric.name, metric.help),
            MetricKind::Gauge => ::metrics::describe_gauge!(metric.name, metric.help),
            MetricKind::Histogram => ::metrics::describe_histogram!(metric.name, metric.help),
        }
    }
    migrations::register();
    // Asking for a histogram registers it, so that alert rules have data before the first value.
    drop(::metrics::histogram!(RUNTIME_STALL));
    ::metrics::counter!(LEADER_CHANGES).absolute(0);
    for outcome in ProposalOutcomeMetricLabel::ALL {
        drop(::metrics::histogram!(PROPOSAL, "outcome" => outcome.as_label()));
    }
}

/// Sorts the recorder's unordered output by [`ALL`], and the series within each metric.
pub(crate) fn sort_output(rendered: &str) -> String {
    let mut families: Vec<(usize, String)> =
        rendered.split("\n\n").map(str::trim).filter(|text| !text.is_empty()).map(family).collect();
    families.sort();
    families.iter().flat_map(|(_, text)| [text.as_str(), "\n"]).collect()
}

/// The lines of one metric, and its sort position.
fn family(text: &str) -> (usize, String) {
    let (comments, mut values): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.starts_with('#'));
    let metric =
        ALL.iter().position(|metric| comments.iter().any(|line| line.starts_with(&format!("# TYPE {} ", metric.name))));
    // Histogram buckets are already in order.
    if metric.is_none_or(|at| ALL[at].kind != MetricKind::Histogram) {
        values.sort_unstable();
    }
    let lines = comments.into_iter().chain(values);
    (metric.unwrap_or(ALL.len()), lines.flat_map(|line| [line, "\n"]).collect())
}

/// Records a proposal's latency and outcome.
pub(crate) fn record_proposal(took: Duration, outcome: ProposalOutcomeMetricLabel) {
    ::metrics::histogram!(PROPOSAL, "outcome" => outcome.as_label()).record(took.as_secs_f64());
}

/// Counts a leader change.
pub(crate) fn leader_changed() {
    ::metrics::counter!(LEADER_CHANGES).increment(1);
}

/// The metrics cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// The address cannot be bound.
    #[error("metrics cannot be served on {address}: {source}; choose another address with --metrics, or none")]
    Listen { address: SocketAddr, source: std::io::Error },
    /// The histogram buckets are invalid.
    #[error("invalid histogram buckets: {0}")]
    Bounds(#[from] BuildError),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const DOCS: &str = include_str!("../../../../../docs/metrics.md");

    /// The names of what is exported, as a scrape sees them.
    fn exported(text: &str) -> BTreeSet<(String, String)> {
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        types.map(|line| line.split_once(' ').map(|(name, kind)| (name.to_owned(), kind.to_owned())).unwrap()).collect()
    }

    fn as_label(kind: MetricKind) -> &'static str {
        match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        }
    }

    #[test]
    fn alerts_and_dashboard_use_existing_metrics() {
        let files = [
            include_str!("../../../../../deploy/monitoring/alerts.yaml"),
            include_str!("../../../../../deploy/monitoring/dashboard.json"),
        ];
        for text in files {
            let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            for word in words.filter(|word| word.starts_with("pollux_")) {
                let name = word.strip_suffix("_bucket").unwrap_or(word);
                assert!(ALL.iter().any(|metric| metric.name == name), "there is no {name}");
            }
        }
    }

    #[test]
    fn every_released_metric_is_still_there() {
        for line in include_str!("../../../../pollux/tests/promises/metrics.txt").lines() {
            let mut words = line.split(' ');
            let name = words.next().unwrap();
            let kind = words.next().unwrap();
            let metric = ALL.iter().find(|metric| metric.name == name).unwrap_or_else(|| panic!("{name} is gone"));
            assert_eq!(as_label(metric.kind), kind, "{name}");
            for label in words {
                assert!(metric.labels.split(' ').any(|known| known == label), "{name} has lost its label {label}");
            }
        }
    }

    #[test]
    fn what_is_exported_is_what_is_documented() {
        let documented: Vec<String> =
            DOCS.lines().filter(|line| line.starts_with("| `pollux_")).map(str::to_owned).collect();
        let row = |metric: &Metric| {
            let labels: Vec<String> = metric.labels.split_whitespace().map(|label| format!("`{label}`")).collect();
            format!("| `{}` | {} | {} | {} |", metric.name, as_label(metric.kind), labels.join(", "), metric.help)
        };
        let table: Vec<String> = ALL.iter().map(row).collect();
        assert_eq!(documented, table, "docs/metrics.md and the table in metrics/mod.rs differ");

        let recorder = recorder().unwrap();
        let text = ::metrics::with_local_recorder(&recorder, || {
            register();
            for outcome in ProposalOutcomeMetricLabel::ALL {
                record_proposal(Duration::from_millis(7), outcome);
            }
            sample::tests::example().publish();
            recorder.handle().render() + &sample::tests::example().objects()
        });
        let wanted: BTreeSet<_> =
            ALL.iter().map(|metric| (metric.name.to_owned(), as_label(metric.kind).to_owned())).collect();
        assert_eq!(exported(&text), wanted, "{text}");
        for metric in ALL {
            let labels: Vec<&str> = metric.labels.split_whitespace().collect();
            // A name may be the beginning of another's.
            let is_of_metric = |line: &&str| {
                let name = line.split(['{', ' ']).next().unwrap_or_default();
                ["", "_bucket", "_sum", "_count"].iter().any(|part| name.strip_suffix(part) == Some(metric.name))
            };
            let lines: Vec<&str> = text.lines().filter(is_of_metric).collect();
            assert!(!lines.is_empty(), "{} has no value", metric.name);
            assert!(labels.iter().all(|label| lines[0].contains(&format!("{label}=\""))), "{lines:?} lacks {labels:?}");
            let help = format!("# HELP {} {}", metric.name, metric.help);
            assert!(text.contains(&help), "{} is not described", metric.name);
        }
        let ordered = sort_output(&text);
        let names: Vec<&str> =
            ordered.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
        assert_eq!(names, Vec::from_iter(ALL.iter().map(|metric| metric.name)), "in the order of the documentation");
        let mut lines: [Vec<&str>; 2] =
            [text.as_str(), &ordered].map(|text| text.lines().filter(|line| !line.is_empty()).collect());
        lines.iter_mut().for_each(|lines| lines.sort_unstable());
        assert_eq!(lines[0], lines[1], "and nothing is lost by ordering");
        assert!(text.contains("pollux_proposal_seconds_bucket{outcome=\"applied\",le=\"0.01\"} 1"), "{text}");
    }
}
