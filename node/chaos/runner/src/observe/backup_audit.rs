//! Backs up all guests every minute, and checks that each backup restores to a state that its guest once had.
//!
//! Each block of the guest's workload has a digest of the whole disk at the time of its write, so the guest's program
//! can tell one moment from a mix. To catch a backup that is consistent but stale, the audit notes what the guests had
//! flushed at times when no backup was running.
//!
//! It also checks the gaps between backups. Faults may cause one, but once the cluster is healthy it must end.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use pollux_api::{BackupJobView, BackupView};
use tempfile::TempDir;

use super::{
    backup_gaps::BackupGaps,
    durability_workload::{BLOCKS, find_lost_blocks, numbers},
};
use crate::{
    cluster_status::inventory::{split_args, to_args},
    lab::lab_setup::{RunningLabTestbed, TestbedConfig},
    scoped_threads::parallel_map,
};

/// The time for the last backups to finish.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);
/// The gap in a guest's backups after which the next fault waits for one.
const GAP_MAX: Duration = Duration::from_secs(180);
/// The time in which a healthy cluster must back up every guest: the job's interval, the minute by which a clock may
/// have advanced its schedule, and a minute for the backup.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(180);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The backups of one lab.
#[derive(Debug)]
pub struct BackupAudit {
    dir: TempDir,
    guest_program: PathBuf,
    /// The backups that existed at some time, and the blocks that each guest had flushed before any other began.
    marks: Vec<(BTreeSet<String>, Vec<Vec<u64>>)>,
    gaps: BackupGaps,
    /// The gaps that a healthy cluster has not ended.
    gap_violations: Vec<String>,
}

impl BackupAudit {
    /// Creates a repository and a job.
    ///
    /// # Errors
    /// A command fails.
    pub fn start(testbed: &RunningLabTestbed, config: &TestbedConfig) -> Result<Self> {
        let dir =
            tempfile::Builder::new().prefix("pollux-chaos.").tempdir_in(std::path::absolute(&config.pools_dir)?)?;
        let vault = dir.path().join("vault");
        let sheet = dir.path().join("sheet");
        fs::create_dir(&vault)?;
        let add = ["repo", "add", "vault", &vault.to_string_lossy(), "--allow-unsafe-storage"];
        let added: serde_json::Value = testbed.nodes.query(0, &add)?;
        fs::write(&sheet, added.to_string())?;
        testbed.run_checked(0, &to_args(&["repo", "confirm", "vault", "--key", &sheet.to_string_lossy()]))?;
        testbed.run_checked(0, &split_args("backup job create minutely --vms all --every 1m --keep 65535"))?;
        Ok(Self {
            dir,
            guest_program: config.guest.join("pollux-guest"),
            marks: Vec::new(),
            gaps: BackupGaps::new(testbed.guests.iter().map(|guest| guest.name.to_owned()), Instant::now()),
            gap_violations: Vec::new(),
        })
    }

    /// Checks the gaps, and notes the least that all future backups must have, unless one is running. The cluster must
    /// be healthy.
    pub fn mark(&mut self, testbed: &RunningLabTestbed) {
        if let Some(since) = Instant::now().checked_sub(GAP_MAX) {
            self.wait_for_backups_after(testbed, since);
        }

        let flushed = testbed.monitors.iter().map(|monitor| monitor.flushed()).collect();
        if is_idle(testbed)
            && let Ok(listed) = list(testbed)
        {
            self.marks.push((listed.into_iter().map(|backup| backup.id).collect(), flushed));
        }
    }

    /// Waits until every guest has a backup that was first listed after `since`. A timeout breaks the rule.
    fn wait_for_backups_after(&mut self, testbed: &RunningLabTestbed, since: Instant) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        // A job that has stopped would cost the timeout after every round.
        while self.gap_violations.is_empty() && !testbed.interrupt.is_set() {
            self.observe_backups(testbed);
            let now = Instant::now();
            let stale = self.gaps.without_backup_after(since, now);
            if stale.is_empty() {
                return;
            }

            if now < deadline {
                testbed.interrupt.sleep(CATCH_UP_POLL_INTERVAL);
                continue;
            }
            for (guest, gap) in stale {
                self.gap_violations.push(format!(
                    "{guest} has had no backup for {} s, of which the last {} s were without a fault",
                    gap.as_secs(),
                    CATCH_UP_TIMEOUT.as_secs()
                ));
            }
        }
    }

    fn observe_backups(&mut self, testbed: &RunningLabTestbed) {
        // A list that keeps failing ends as a gap.
        for backup in list(testbed).unwrap_or_default() {
            self.gaps.observe(&backup.id, &backup.vm, Instant::now());
        }
    }

    /// Ends the job, and restores every backup. Returns their number, and what is wrong with them.
    #[must_use]
    pub fn finish(mut self, testbed: &RunningLabTestbed) -> (usize, Vec<String>) {
        // The job must have outlived the last fault, too.
        self.observe_backups(testbed);
        self.wait_for_backups_after(testbed, Instant::now());

        let backups = match stop_job(testbed) {
            Ok(backups) => backups,
            Err(error) => return (0, vec![format!("the backups cannot be checked: {error:#}")]),
        };
        let wrong = parallel_map(0..testbed.guests.len(), |guest| self.check_guest(testbed, guest, &backups)).concat();
        (backups.len(), [self.gap_violations, wrong].concat())
    }

    /// Checks the backups of one guest in turn. Returns a message for each that is wrong.
    fn check_guest(&self, testbed: &RunningLabTestbed, guest: usize, backups: &[BackupView]) -> Vec<String> {
        let name = testbed.guests[guest].name;
        let mut failures = Vec::new();
        for backup in backups.iter().filter(|backup| backup.vm == name) {
            // An interrupt kills the commands, which says nothing about the backup.
            if let Err(error) = self.check(testbed, guest, backup)
                && !testbed.interrupt.is_set()
            {
                failures.push(format!("backup {} of {}: {error:#}", backup.id, backup.vm));
            }
        }
        failures
    }

    fn check(&self, testbed: &RunningLabTestbed, guest: usize, backup: &BackupView) -> Result<()> {
        let copy = format!("copy{guest}");
        let image = self.dir.path().join(format!("{}.raw", backup.id));
        let run = |line: String| testbed.run_checked(guest % testbed.nodes.hosts().len(), &split_args(&line));
        run(format!("backup restore {} --id {} --as {copy} --new-identity", backup.vm, backup.id))?;
        let exported = run(format!("volume export {copy}-disk --format raw --to {}", image.display()));
        // The copy is deleted even if the export has failed.
        run(format!("vm delete {copy} --volumes --now --yes")).and(exported)?;

        let output =
            Command::new(&self.guest_program).arg("--check-image").arg(&image).arg(BLOCKS.to_string()).output();
        let report = String::from_utf8_lossy(&output.context("cannot run the guest's program")?.stdout).into_owned();
        fs::remove_file(&image)?;
        let found = numbers(report.trim()).ok_or_else(|| anyhow!("{}", report.trim()))?;

        // The backup began after the last mark that does not list it, so it must have all that was flushed by then.
        let mark = self.marks.iter().rfind(|(listed, _)| !listed.contains(&backup.id));
        if let Some((_, flushed)) = mark
            && let Some(lost) = find_lost_blocks(&flushed[guest], &found)
        {
            return Err(anyhow!(lost));
        }
        Ok(())
    }
}

fn stop_job(testbed: &RunningLabTestbed) -> Result<Vec<BackupView>> {
    testbed.run_checked(0, &split_args("backup job pause minutely"))?;
    let started = Instant::now();
    while !is_idle(testbed) {
        ensure!(started.elapsed() < FINISH_TIMEOUT && !testbed.interrupt.is_set(), "the last ones do not finish");
        testbed.interrupt.sleep(POLL_INTERVAL);
    }
    testbed.run_checked(0, &split_args("repo verify vault --read 100"))?;
    list(testbed)
}

fn is_idle(testbed: &RunningLabTestbed) -> bool {
    let jobs = testbed.nodes.query::<Vec<BackupJobView>>(0, &["backup", "job", "list"]);
    jobs.is_ok_and(|jobs| jobs.iter().all(|job| job.pending == 0))
}

fn list(testbed: &RunningLabTestbed) -> Result<Vec<BackupView>> {
    Ok(testbed.nodes.query(0, &["backup", "list"])?)
}
