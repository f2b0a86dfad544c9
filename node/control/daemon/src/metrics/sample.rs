//! The metrics that are sampled on each scrape.

use std::collections::BTreeMap;

use pollux_link::Counters;
use pollux_net::FrameCounters;
use pollux_panics::WorkKind;
use pollux_raft::ElectionStats;
use pollux_vm::events_and_effects::MigrationProgress;
use pollux_wire::limits::PAGE_BYTES;

use super::{
    BUILD_INFO, CONNECTIONS, ELECTIONS, FAILOVER_OUTAGE, FAILOVER_PROVEN, FAULT_ON_PURPOSE, GATE_BYTES, GATE_FRAMES,
    HAS_LEADER, INCARNATION, IS_LEADER, LOG_FREE, LOG_INDEX, LOG_WRITABLE, MEMORY_BUDGET, MEMORY_RESERVED, MEMORY_USED,
    MOVE_DIRTY, MOVE_PENDING, MOVE_RATE, MOVES_UNDER_WAY, PANICS, PEERS, QEMU_PROCESSES, REFUSALS, RESTORES_WAITING,
    SERVED, SPURIOUS_ELECTIONS, TERM, TERMS, TOUCHED, VMS, VMS_AT_RISK, VMS_FAILING, VMS_HERE, VMS_PROTECTED,
    VMS_UNPROTECTED, VOLUMES, VOTERS,
    per_object::{self, PoolMetricsSample, VolumeMetricsSample},
};

/// VM phases, as in the API.
pub(crate) const PHASES: [&str; 4] = ["stopped", "running", "moving", "arriving"];
/// Runtime states of an owned VM, as in the API.
pub(crate) const RUNTIMES: [&str; 10] =
    ["none", "starting", "running", "paused", "sending", "saving", "receiving", "stopping", "fenced", "waiting"];

/// Protection modes, as in the API.
const KINDS: [&str; 2] = ["lockstep", "restart"];

/// One sample of this node's metrics.
#[derive(Debug, Clone, Default)]
pub(crate) struct MetricsSample {
    pub(crate) version: String,
    pub(crate) qemu: String,
    pub(crate) accelerator: String,
    pub(crate) incarnation: u64,
    /// VMs of the cluster, by phase.
    pub(crate) phases: BTreeMap<&'static str, u64>,
    /// VMs that this node owns, by runtime.
    pub(crate) runtimes: BTreeMap<&'static str, u64>,
    pub(crate) failing: u64,
    /// VMs that are to be protected and are not.
    pub(crate) at_risk: u64,
    /// Time that VMs spent at risk.
    pub(crate) unprotected: pollux_api::UnprotectedTimeView,
    /// VMs that are to survive the loss of their host, by kind.
    pub(crate) protected: BTreeMap<&'static str, u64>,
    /// The last failover of each kind.
    pub(crate) last_failovers: BTreeMap<&'static str, CompletedFailoverSample>,
    /// Whether each node has an injected fault, by name.
    pub(crate) injected_faults: BTreeMap<String, bool>,
    pub(crate) machines: u64,
    pub(crate) memory_budget_bytes: u64,
    pub(crate) memory_reserved_bytes: u64,
    /// The daemon's anonymous memory.
    pub(crate) memory_used_bytes: u64,
    pub(crate) waiting_restores: u64,
    /// Unfinished migrations from this node.
    pub(crate) active_migrations: u64,
    /// The progress of those that have begun.
    pub(crate) progress: Vec<MigrationProgress>,
    pub(crate) frames: FrameCounters,
    pub(crate) raft: RaftMetricsSample,
    pub(crate) link: Counters,
    /// Other nodes with a connection, by its class.
    pub(crate) peers: BTreeMap<&'static str, u64>,
    /// Volumes of the cluster, by health.
    pub(crate) healths: BTreeMap<&'static str, u64>,
    /// VMs that this node runs, by name.
    pub(crate) guests: Vec<(String, pollux_agent::hypervisor_traits::GuestResourceUsage)>,
    /// Volumes that this node uses.
    pub(crate) volumes: Vec<VolumeMetricsSample>,
    /// Pools of this node.
    pub(crate) pools: Vec<PoolMetricsSample>,
    pub(crate) backups: super::BackupMetricsSample,
}

/// A successful failover.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CompletedFailoverSample {
    /// In milliseconds since 1970.
    pub(crate) at: u64,
    pub(crate) outage_ms: u64,
}

/// The consensus, as this node sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct RaftMetricsSample {
    pub(crate) term: u64,
    pub(crate) is_leader: bool,
    pub(crate) has_leader: bool,
    pub(crate) voters: u64,
    pub(crate) last: u64,
    pub(crate) applied: u64,
    pub(crate) snapshot: u64,
    /// This node can write its log.
    pub(crate) log_writable: bool,
    /// Bytes left on its file system; `None`: not known yet.
    pub(crate) log_free_bytes: Option<u64>,
    /// Time since the last contact with a leader; `None`: never.
    pub(crate) leader_contact_ms: Option<u64>,
    pub(crate) counts: ElectionStats,
}

impl MetricsSample {
    /// Writes the sample to the recorder.
    pub(crate) fn publish(&self) {
        // The versions are known once this incarnation is committed.
        if self.incarnation > 0 {
            let version = self.version.clone();
            let qemu = self.qemu.clone();
            let accelerator = self.accelerator.clone();
            ::metrics::gauge!(BUILD_INFO, "version" => version, "qemu" => qemu, "accelerator" => accelerator).set(1.0);
        }
        gauge(INCARNATION, self.incarnation);
        self.vms();
        self.failovers();
        gauges(VOLUMES, "health", &per_object::HEALTHS, &self.healths);
        self.migrations();
        self.gate();
        self.consensus();
        self.links();

        let panics = pollux_panics::history();
        for kind in WorkKind::ALL {
            let count = panics.get(&kind).map_or(0, |record| record.count);
            ::metrics::counter!(PANICS, "work" => kind.name()).absolute(count);
        }
    }

    /// Renders the per-object metrics, which bypass the recorder.
    pub(crate) fn objects(&self) -> String {
        per_object::text(&self.guests, &self.volumes, &self.pools, &self.backups)
    }

    fn vms(&self) {
        gauges(VMS, "phase", &PHASES, &self.phases);
        gauges(VMS_HERE, "runtime", &RUNTIMES, &self.runtimes);
        gauge(VMS_FAILING, self.failing);
        gauge(VMS_AT_RISK, self.at_risk);
        for (period, ms) in [("today", self.unprotected.today_ms), ("total", self.unprotected.total_ms)] {
            ::metrics::gauge!(VMS_UNPROTECTED, "period" => period).set(float(ms) / 1000.0);
        }
        gauge(QEMU_PROCESSES, self.machines);
        gauge(MEMORY_BUDGET, self.memory_budget_bytes);
        gauge(MEMORY_RESERVED, self.memory_reserved_bytes);
        gauge(MEMORY_USED, self.memory_used_bytes);
        gauge(RESTORES_WAITING, self.waiting_restores);
    }

    /// Publishes, for each protection mode, its VMs and its last failover (0 if none), and each node's injected fault.
    fn failovers(&self) {
        gauges(VMS_PROTECTED, "kind", &KINDS, &self.protected);
        for kind in KINDS {
            let CompletedFailoverSample { at, outage_ms } = self.last_failovers.get(kind).copied().unwrap_or_default();
            ::metrics::gauge!(FAILOVER_PROVEN, "kind" => kind).set(float(at) / 1000.0);
            ::metrics::gauge!(FAILOVER_OUTAGE, "kind" => kind).set(float(outage_ms) / 1000.0);
        }
        for (node, has_fault) in &self.injected_faults {
            ::metrics::gauge!(FAULT_ON_PURPOSE, "node" => node.clone()).set(float(u64::from(*has_fault)));
        }
    }

    fn migrations(&self) {
        let sum = |of: fn(&MigrationProgress) -> u64| self.progress.iter().map(of).fold(0, u64::saturating_add);
        gauge(MOVES_UNDER_WAY, self.active_migrations);
        gauge(MOVE_PENDING, sum(|progress| progress.pending_pages.saturating_mul(PAGE_BYTES as u64)));
        gauge(MOVE_RATE, sum(|progress| progress.bytes_per_s));
        gauge(MOVE_DIRTY, sum(|progress| progress.dirty_pages_per_s.saturating_mul(PAGE_BYTES as u64)));
    }

    /// Publishes the counts of guest frames. The gates keep the totals, so the counters are set rather than increased.
    fn gate(&self) {
        let frames = &self.frames;
        for (direction, outcome, count) in [
            ("out", "passed", frames.frames_out),
            ("out", "refused_closed", frames.refused_closed),
            ("out", "refused_stale", frames.refused_stale),
            ("out", "refused_ahead", frames.refused_ahead),
            ("out", "malformed", frames.malformed_out),
            ("out", "oversize", frames.oversize_out),
            ("out", "lost", frames.lost_out),
            ("out", "limited", frames.limited_out),
            ("out", "guarded", frames.guarded_out),
            ("in", "limited", frames.limited_in),
            ("out", "announced", frames.announced),
            ("in", "passed", frames.frames_in),
            ("in", "dropped_closed", frames.dropped_in_closed),
            ("in", "dropped_full", frames.dropped_in_full),
        ] {
            ::metrics::counter!(GATE_FRAMES, "direction" => direction, "outcome" => outcome).absolute(count);
        }
        ::metrics::counter!(GATE_BYTES, "direction" => "out").absolute(frames.bytes_out);
        ::metrics::counter!(GATE_BYTES, "direction" => "in").absolute(frames.bytes_in);
    }

    fn consensus(&self) {
        let raft = &self.raft;
        gauge(TERM, raft.term);
        gauge(IS_LEADER, u64::from(raft.is_leader));
        gauge(HAS_LEADER, u64::from(raft.has_leader));
        gauge(VOTERS, raft.voters);
        for (what, index) in [("last", raft.last), ("applied", raft.applied), ("snapshot", raft.snapshot)] {
            ::metrics::gauge!(LOG_INDEX, "what" => what).set(float(index));
        }
        gauge(LOG_WRITABLE, u64::from(raft.log_writable));
        if let Some(bytes) = raft.log_free_bytes {
            gauge(LOG_FREE, bytes);
        }
        ::metrics::counter!(TERMS).absolute(raft.counts.terms);
        ::metrics::counter!(ELECTIONS).absolute(raft.counts.elections);
        ::metrics::counter!(SPURIOUS_ELECTIONS).absolute(raft.counts.spurious_elections);
        if let Some(ms) = raft.leader_contact_ms {
            ::metrics::gauge!(TOUCHED).set(float(ms) / 1000.0);
        }
    }

    fn links(&self) {
        let link = &self.link;
        gauges(PEERS, "class", &["consensus", "bulk"], &self.peers);
        ::metrics::counter!(CONNECTIONS, "side" => "accepted").absolute(link.connections_accepted);
        ::metrics::counter!(CONNECTIONS, "side" => "dialled").absolute(link.connections_dialled);
        let served = [("calls", link.calls_served), ("sessions", link.sessions_served), ("joins", link.joins_served)];
        for (what, count) in served {
            ::metrics::counter!(SERVED, "what" => what).absolute(count);
        }
        for (why, count) in link.all_refusals() {
            ::metrics::counter!(REFUSALS, "why" => why).absolute(count);
        }
    }
}

/// Sets a gauge for each of a label's `values`, to zero if it has no count.
fn gauges(name: &'static str, label: &'static str, values: &[&'static str], counts: &BTreeMap<&'static str, u64>) {
    for value in values {
        ::metrics::gauge!(name, label => *value).set(float(counts.get(value).copied().unwrap_or_default()));
    }
}

fn gauge(name: &'static str, value: u64) {
    ::metrics::gauge!(name).set(float(value));
}

#[expect(clippy::cast_precision_loss, reason = "15 digits are enough for metrics")]
pub(crate) fn float(value: u64) -> f64 {
    value as f64
}

#[cfg(test)]
pub(super) mod tests {
    use pollux_pools::PoolCapacity;

    use super::*;

    /// A node that runs two VMs, one of which is migrating away.
    pub(in crate::metrics) fn example() -> MetricsSample {
        let space = PoolCapacity { size: 100, free: 60, used: 10, ..PoolCapacity::default() };
        MetricsSample {
            version: "0.1.0".into(),
            qemu: "QEMU 10.0.2 \"Debian\"".into(),
            accelerator: "tcg".into(),
            incarnation: 4,
            phases: [("running", 1), ("moving", 1)].into(),
            runtimes: [("running", 1), ("sending", 1)].into(),
            protected: [("lockstep", 1)].into(),
            last_failovers: [("lockstep", CompletedFailoverSample { at: 1_700_000_000_000, outage_ms: 1_250 })].into(),
            injected_faults: [("n1".into(), false), ("n2".into(), true)].into(),
            machines: 2,
            active_migrations: 1,
            progress: vec![MigrationProgress {
                pending_pages: 100,
                bytes_per_s: 5 << 20,
                dirty_pages_per_s: 7,
                ..MigrationProgress::default()
            }],
            frames: FrameCounters { frames_out: 10, bytes_out: 1000, refused_stale: 1, ..FrameCounters::default() },
            raft: RaftMetricsSample {
                term: 3,
                is_leader: true,
                has_leader: true,
                voters: 3,
                last: 90,
                applied: 88,
                snapshot: 0,
                log_writable: true,
                log_free_bytes: Some(4_096),
                leader_contact_ms: Some(250),
                counts: ElectionStats { terms: 2, spurious_elections: 1, ..ElectionStats::default() },
            },
            link: Counters { wrong_cluster: 2, connections_dialled: 4, ..Counters::default() },
            peers: [("consensus", 2)].into(),
            healths: [("degraded", 1)].into(),
            guests: vec![("web".into(), pollux_agent::hypervisor_traits::GuestResourceUsage::default())],
            volumes: vec![VolumeMetricsSample {
                name: "data".into(),
                size: 1 << 30,
                replicas: 2,
                in_sync: 1,
                out_of_sync_bytes: 4096,
                open: 3,
                has_error: false,
                differing_bytes: 65_536,
                compared_at: 1_700_000_000_000,
            }],
            pools: vec![
                PoolMetricsSample { name: "fast".into(), space: Some(space) },
                PoolMetricsSample { name: "slow".into(), space: None },
            ],
            backups: super::super::BackupMetricsSample {
                jobs: vec![("nightly".into(), [1, 0, 2])],
                vms: vec![("web".into(), 1_700_000_000_000)],
            },
            ..MetricsSample::default()
        }
    }

    #[test]
    fn sample_exports_values_and_zeros() {
        let recorder = super::super::recorder().unwrap();
        let text = ::metrics::with_local_recorder(&recorder, || {
            super::super::register();
            example().publish();
            recorder.handle().render() + &example().objects()
        });
        for line in [
            "pollux_build_info{version=\"0.1.0\",qemu=\"QEMU 10.0.2 \\\"Debian\\\"\",accelerator=\"tcg\"} 1",
            "pollux_vms{phase=\"moving\"} 1",
            "pollux_vms{phase=\"arriving\"} 0",
            "pollux_vms_here{runtime=\"sending\"} 1",
            "pollux_vms_protected{kind=\"lockstep\"} 1",
            "pollux_failover_proven_timestamp_seconds{kind=\"lockstep\"} 1700000000",
            "pollux_failover_proven_timestamp_seconds{kind=\"restart\"} 0",
            "pollux_failover_outage_seconds{kind=\"lockstep\"} 1.25",
            "pollux_fault_on_purpose{node=\"n1\"} 0",
            "pollux_fault_on_purpose{node=\"n2\"} 1",
            "pollux_move_pending_bytes 409600",
            "pollux_move_dirty_bytes_per_second 28672",
            "pollux_gate_frames_total{direction=\"out\",outcome=\"refused_stale\"} 1",
            "pollux_gate_bytes_total{direction=\"out\"} 1000",
            "pollux_volumes{health=\"degraded\"} 1",
            "pollux_volume_replicas_in_sync{volume=\"data\"} 1",
            "pollux_pool_free_bytes{pool=\"fast\"} 60",
            "pollux_pool_ready{pool=\"slow\"} 0",
            "pollux_moves_started_total 0",
            "pollux_moves_ended_total{result=\"failed\"} 0",
            "pollux_raft_leader_changes_total 0",
            "pollux_raft_is_leader 1",
            "pollux_raft_log_index{what=\"applied\"} 88",
            "pollux_raft_log_writable 1",
            "pollux_raft_log_free_bytes 4096",
            "pollux_raft_spurious_elections_total 1",
            "pollux_raft_touched_seconds 0.25",
            "pollux_link_peers{class=\"bulk\"} 0",
            "pollux_link_refusals_total{why=\"wrong_cluster\"} 2",
            "pollux_link_refusals_total{why=\"garbage\"} 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in {text}");
        }
        assert!(!text.contains("pollux_pool_free_bytes{pool=\"slow\"}"), "the value is unknown");
    }
}
