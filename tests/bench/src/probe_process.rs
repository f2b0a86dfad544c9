//! The external client for every system: `pollux-probe blackout` in the clients' namespace.
//!
//! It is a separate process so that it can have real-time priority where allowed, and measures the guest rather than
//! its own scheduling delay.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{ChildStdin, ChildStdout, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use pollux_bench::ChildGuard;
use pollux_chaos::judge::probe_verdict::ProbeReports;
use pollux_lab::LabNamespaceHost;
use pollux_probe::blackout::ProbeBlackoutStats;

use crate::testbed::BenchTestbed;

/// A running probe, killed on drop.
#[derive(Debug)]
pub(crate) struct BlackoutProbeProcess {
    _child: ChildGuard,
    input: ChildStdin,
    reports: BufReader<ChildStdout>,
}

impl BlackoutProbeProcess {
    /// Sends a datagram every millisecond.
    pub(crate) fn start(testbed: &BenchTestbed) -> Result<Self> {
        Self::with_interval(testbed, Duration::from_millis(1))
    }

    pub(crate) fn with_interval(testbed: &BenchTestbed, interval: Duration) -> Result<Self> {
        let interval_us = interval.as_micros().to_string();
        let probe = testbed.programs.probe.to_string_lossy().into_owned();
        let target = BenchTestbed::udp().to_string();
        let mut argv = if can_use_realtime(&testbed.client) { vec!["chrt", "--fifo", "1"] } else { Vec::new() };
        argv.extend([&*probe, "blackout", "--udp", &target, "--interval-us", &interval_us]);
        let mut command = testbed.client.command(&argv);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start the probe")?;
        let Some(input) = child.stdin.take() else { unreachable!("both are piped") };
        let Some(output) = child.stdout.take() else { unreachable!("both are piped") };
        Ok(Self { _child: ChildGuard(child), input, reports: BufReader::new(output) })
    }

    /// Ends a window and returns its report.
    pub(crate) fn mark(&mut self, window: &str) -> Result<ProbeBlackoutStats> {
        writeln!(self.input, "mark {window}").context("the probe has exited")?;
        let mut line = String::new();
        self.reports.read_line(&mut line).context("the probe cannot be read")?;
        let report: ProbeBlackoutStats =
            serde_json::from_str(&line).with_context(|| format!("the probe reported {line:?}"))?;
        ensure!(report.window == window, "the probe reported window {} instead of {window}", report.window);
        Ok(report)
    }
}

/// Rejects a window in which the guest violated a rule or did not keep the boot ID `boot`.
pub(crate) fn check_rules(report: &ProbeBlackoutStats, boot: &str) -> Result<()> {
    let judged = ProbeReports { datagrams: Some(report), ..ProbeReports::default() }.judge("the guest", Some(boot));
    judged.map_err(|(_, reason)| anyhow!("{reason}: {report:?}"))
}

/// True if real-time scheduling is allowed on this host.
fn can_use_realtime(host: &LabNamespaceHost) -> bool {
    host.exec(&["chrt", "--fifo", "1", "true"]).is_ok_and(|output| output.code == Some(0))
}
