//! Checks during a test that the guest loses no acknowledged request, and that only one node sends its frames at a
//! time.

use std::time::Duration;

use pollux_chaos::judge::probe_verdict::ProbeReports;
use pollux_probe::{
    instrument_interface::ProbeInstrument,
    ledger::{AckLedgerOptions, AckLedgerProbe, AckLedgerReport},
    split_brain::{SplitBrainReport, SplitBrainSampler, SplitBrainWatchedNode},
};

use crate::{SETTLE, TestGuestClient, node_resource_counts::TAP_PREFIX, wait_for};

/// Connections at the same time.
const CONNECTIONS: usize = 3;
/// Requests a second on each.
const RATE: u32 = 40;
/// Time without a reply after which a connection counts as lost. Longer than any quorum loss in the tests.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(45);
/// Time between two readings of the nodes' counters.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// The running ledger clients and frame counter sampler.
#[derive(Debug)]
pub struct RunningGuestSafetyProbes {
    ledger: AckLedgerProbe,
    owners: SplitBrainSampler,
}

/// The reports of the ledger and the sampler.
#[derive(Clone, Debug)]
pub struct GuestSafetyReport {
    /// The client's ledger.
    pub ledger: AckLedgerReport,
    /// The nodes that emitted.
    pub owners: SplitBrainReport,
}

impl RunningGuestSafetyProbes {
    pub(crate) fn start(client: &TestGuestClient, nodes: &[SplitBrainWatchedNode], timeout: Duration) -> Self {
        let options =
            AckLedgerOptions { target: client.address(), connections: CONNECTIONS, requests_per_second: RATE, timeout };
        let ledger = client.in_namespace(|| Ok(AckLedgerProbe::start(options))).expect("clients can be started");
        let owners =
            SplitBrainSampler::start(nodes, TAP_PREFIX, SAMPLE_INTERVAL).expect("the nodes' counters can be read");
        Self { ledger, owners }
    }

    /// Waits until the clients have acknowledgements, so that there is something to lose.
    ///
    /// # Panics
    /// If the guest acknowledges nothing for long.
    #[track_caller]
    pub fn wait_first_acks(&self) {
        let mut acked = 0;
        wait_for("the clients' first acknowledgements", SETTLE, || {
            acked += self.ledger.mark("first").acked;
            if acked >= CONNECTIONS as u64 { Ok(()) } else { Err(format!("{acked}")) }
        });
    }

    /// Closes a measurement window and returns its report.
    pub fn mark(&self, name: &str) -> GuestSafetyReport {
        GuestSafetyReport { ledger: self.ledger.mark(name), owners: self.owners.mark(name) }
    }

    /// Reads back everything acknowledged and returns the overall report.
    #[must_use]
    pub fn finish(self) -> GuestSafetyReport {
        GuestSafetyReport { ledger: self.ledger.finish(), owners: self.owners.finish() }
    }
}

impl GuestSafetyReport {
    /// Asserts that the guest never rebooted, lost nothing acknowledged and kept its connections.
    ///
    /// # Panics
    /// Otherwise.
    #[track_caller]
    pub fn assert_nothing_lost(&self, boot: &str) {
        let observed = ProbeReports { ledger: Some(&self.ledger), owners: Some(&self.owners), datagrams: None };
        self.assert_passes(observed, Some(boot));
    }

    /// No two nodes emitted frames of the guest at the same time.
    ///
    /// # Panics
    /// If they did, or if none ever emitted.
    #[track_caller]
    pub fn assert_one_owner(&self) {
        self.assert_passes(ProbeReports { owners: Some(&self.owners), ..ProbeReports::default() }, None);
    }

    #[track_caller]
    fn assert_passes(&self, observed: ProbeReports<'_>, boot: Option<&str>) {
        if let Err((_, reason)) = observed.judge("the guest", boot) {
            panic!("{reason}\n{self:?}");
        }
    }
}
