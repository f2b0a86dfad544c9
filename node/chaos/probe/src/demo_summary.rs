//! The JSON summary line of a demo chapter, built from the instruments' reports.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    blackout::ProbeBlackoutStats, instrument_interface::TOTAL, ledger::AckLedgerReport, split_brain::SplitBrainReport,
};

/// Every figure of the chapter `migrate`, all measured from outside the guest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MigrationDemoSummary {
    /// Always `migrate`.
    pub chapter: String,
    /// Number of migrations.
    pub migrations: usize,
    /// The longest gap between probe responses, across the migrations.
    pub blackout_ms: MedianAndMax,
    /// Client TCP connections that broke.
    pub tcp_resets: u64,
    /// Acknowledged requests that the guest forgot.
    pub lost_acks: u64,
    /// Nodes that emitted the guest's frames at the same time, at most.
    pub owners_max: usize,
}

/// Every figure of the chapter `lockstep`, all measured from outside the guest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockstepDemoSummary {
    /// Always `lockstep`.
    pub chapter: String,
    /// Number of hosts that died under the guest.
    pub kills: usize,
    /// The longest gap between answers to probes, over the kills; `None` without a kill.
    pub outage_ms: Option<MedianAndMax>,
    /// Acknowledged requests that the guest forgot.
    pub lost_acks: u64,
    /// Number of times that an in-memory guest counter decreased.
    pub counter_went_back: u64,
    /// Client TCP connections that broke.
    pub tcp_resets: u64,
    /// Frames released before a secondary had the guest state that produced them.
    pub early_frames: u64,
    /// Nodes that emitted the guest's frames at the same time, at most.
    pub owners_max: usize,
    /// The guest regained a secondary after each kill.
    pub reprotected: bool,
}

impl LockstepDemoSummary {
    /// Makes the summary of the reports; a window whose name begins with `prefix` is a kill.
    pub fn from_reports(
        blackout: &[ProbeBlackoutStats],
        ledger: &[AckLedgerReport],
        owners: &[SplitBrainReport],
        prefix: &str,
        early_frames: u64,
        reprotected: bool,
    ) -> Result<Self> {
        let (ledger, owners) = totals(ledger, owners)?;
        let gaps = gaps(blackout, prefix);
        let total =
            blackout.iter().find(|report| report.window == TOTAL).context("the blackout reports have no total")?;
        Ok(Self {
            chapter: "lockstep".to_owned(),
            kills: gaps.len(),
            outage_ms: MedianAndMax::from_samples(gaps),
            lost_acks: ledger.lost_acks,
            counter_went_back: total.counter_regressions,
            tcp_resets: ledger.tcp_resets,
            early_frames,
            owners_max: owners.owners_max,
            reprotected,
        })
    }
}

/// Median and maximum of some samples.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MedianAndMax {
    /// The middle one; of an even number the mean of the two in the middle.
    pub median: f64,
    pub max: f64,
}

impl MedianAndMax {
    fn from_samples(mut samples: Vec<f64>) -> Option<Self> {
        samples.sort_by(f64::total_cmp);
        let max = *samples.last()?;
        let low = samples[(samples.len() - 1) / 2];
        let high = samples[samples.len() / 2];
        Some(Self { median: (f64::midpoint(low, high) * 1e3).round() / 1e3, max })
    }
}

impl MigrationDemoSummary {
    /// Summarizes the reports. A window whose name starts with `prefix` is a migration.
    pub fn from_reports(
        blackout: &[ProbeBlackoutStats],
        ledger: &[AckLedgerReport],
        owners: &[SplitBrainReport],
        prefix: &str,
    ) -> Result<Self> {
        let (ledger, owners) = totals(ledger, owners)?;
        let gaps = gaps(blackout, prefix);
        Ok(Self {
            chapter: "migrate".to_owned(),
            migrations: gaps.len(),
            blackout_ms: MedianAndMax::from_samples(gaps).with_context(|| format!("no window is named {prefix}..."))?,
            tcp_resets: ledger.tcp_resets,
            lost_acks: ledger.lost_acks,
            owners_max: owners.owners_max,
        })
    }
}

/// The reports over the whole run, if they prove anything.
fn totals<'a>(
    ledger: &'a [AckLedgerReport],
    owners: &'a [SplitBrainReport],
) -> Result<(&'a AckLedgerReport, &'a SplitBrainReport)> {
    let ledger = ledger.iter().find(|report| report.window == TOTAL).context("the ledger reports have no total")?;
    let owners = owners.iter().find(|report| report.window == TOTAL).context("the owner reports have no total")?;
    ensure!(ledger.acked > 0, "the ledger is empty: no request was acknowledged, so that none could be lost");
    ensure!(ledger.unverified == 0, "{} acknowledged values could not be read back", ledger.unverified);
    Ok((ledger, owners))
}

/// The longest gap in each window whose name begins with `prefix`.
fn gaps(blackout: &[ProbeBlackoutStats], prefix: &str) -> Vec<f64> {
    blackout.iter().filter(|report| report.window.starts_with(prefix)).map(|report| report.longest_gap_ms).collect()
}

/// Reads reports, one JSON object a line.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let reports = text.lines().map(serde_json::from_str).collect::<Result<_, _>>();
    reports.with_context(|| format!("{} contains an invalid report", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports() -> (Vec<ProbeBlackoutStats>, Vec<AckLedgerReport>, Vec<SplitBrainReport>) {
        let gap = |window: &str, longest_gap_ms| ProbeBlackoutStats {
            window: window.to_owned(),
            longest_gap_ms,
            ..ProbeBlackoutStats::default()
        };
        let blackout = vec![gap("before", 900.0), gap("move-1", 20.0), gap("move-2", 31.5), gap(TOTAL, 900.0)];
        let ledger = AckLedgerReport { window: TOTAL.to_owned(), acked: 7, ..AckLedgerReport::default() };
        let owners = SplitBrainReport { window: TOTAL.to_owned(), owners_max: 1, ..SplitBrainReport::default() };
        (blackout, vec![ledger], vec![owners])
    }

    #[test]
    fn migrate_summary_has_the_expected_json() {
        let (blackout, ledger, owners) = reports();
        let summary = MigrationDemoSummary::from_reports(&blackout, &ledger, &owners, "move-").unwrap();
        assert_eq!(
            serde_json::to_string(&summary).unwrap(),
            r#"{"chapter":"migrate","migrations":2,"blackout_ms":{"median":25.75,"max":31.5},"tcp_resets":0,"lost_acks":0,"owners_max":1}"#
        );
    }

    #[test]
    fn lockstep_summary_has_the_expected_json() {
        let (blackout, ledger, owners) = reports();
        let summary = LockstepDemoSummary::from_reports(&blackout, &ledger, &owners, "move-", 0, true).unwrap();
        assert_eq!(
            serde_json::to_string(&summary).unwrap(),
            r#"{"chapter":"lockstep","kills":2,"outage_ms":{"median":25.75,"max":31.5},"lost_acks":0,"counter_went_back":0,"tcp_resets":0,"early_frames":0,"owners_max":1,"reprotected":true}"#
        );
    }

    #[test]
    fn missing_measurements_are_an_error() {
        let (blackout, ledger, owners) = reports();
        assert!(MigrationDemoSummary::from_reports(&blackout, &[], &owners, "move-").is_err());
        assert!(MigrationDemoSummary::from_reports(&blackout, &ledger, &[], "move-").is_err());
        assert!(MigrationDemoSummary::from_reports(&blackout, &ledger, &owners, "other-").is_err());
        let idle = [AckLedgerReport { acked: 0, ..ledger[0].clone() }];
        assert!(MigrationDemoSummary::from_reports(&blackout, &idle, &owners, "move-").is_err());
        let unread = [AckLedgerReport { unverified: 3, ..ledger[0].clone() }];
        assert!(MigrationDemoSummary::from_reports(&blackout, &unread, &owners, "move-").is_err());
    }

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(MedianAndMax::from_samples(vec![3.0, 1.0, 9.0]), Some(MedianAndMax { median: 3.0, max: 9.0 }));
        assert_eq!(MedianAndMax::from_samples(vec![4.0, 1.0, 9.0, 2.0]), Some(MedianAndMax { median: 3.0, max: 9.0 }));
        assert_eq!(MedianAndMax::from_samples(vec![]), None);
    }
}
