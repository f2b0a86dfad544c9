//! The report at the end: rows, and which targets are met.

use pollux_bench::BenchRow;

use crate::{
    case::{FioCase, FioMetric, FioResult},
    servers_under_test::{BenchedBlockServer, BenchedBlockServerKind},
};

/// The result of one case with one server in one run.
pub(crate) struct Measurement {
    pub(crate) server: BenchedBlockServer,
    pub(crate) case: FioCase,
    pub(crate) result: FioResult,
}

/// `None` if the case was not measured with this server.
fn median(results: &[Measurement], server: BenchedBlockServer, case: FioCase, metric: FioMetric) -> Option<f64> {
    let runs = results.iter().filter(|run| run.server == server && run.case == case);
    pollux_bench::median(runs.map(|run| run.result.value(metric)))
}

/// Each of our servers with its baseline, and the suffix for the row's case name.
fn comparisons(servers: &[BenchedBlockServer]) -> Vec<(BenchedBlockServer, BenchedBlockServer, &'static str)> {
    let mut all = Vec::new();
    if let Some(&bare) = servers.iter().find(|server| server.kind() == BenchedBlockServerKind::Bare) {
        for &other in servers {
            let serves_one_file = matches!(other.kind(), BenchedBlockServerKind::Peer | BenchedBlockServerKind::Bare);
            if other != bare && serves_one_file {
                all.push((bare, other, ""));
            }
        }
        all.push((BenchedBlockServer::Replicas1, bare, "-replicas1"));
    }

    let peers = [
        BenchedBlockServer::Replicas1,
        BenchedBlockServer::QemuMirror,
        BenchedBlockServer::RawDisk,
        BenchedBlockServer::RawLink,
    ];
    all.extend(peers.map(|peer| (BenchedBlockServer::Replicas2, peer, "-replicas2")));
    all.push((BenchedBlockServer::Replicas3, BenchedBlockServer::Replicas2, "-replicas3"));
    all
}

/// The medians of our servers and their baselines.
pub(crate) fn rows(results: &[Measurement], cases: &[FioCase], servers: &[BenchedBlockServer]) -> Vec<BenchRow> {
    let mut rows = Vec::new();
    for case in cases {
        for (ours, peer, suffix) in comparisons(servers) {
            for metric in case.metrics() {
                let Some(our_median) = median(results, ours, *case, metric) else { continue };
                let Some(peer_median) = median(results, peer, *case, metric) else { continue };
                let name = format!("{}{suffix}", case.name);
                rows.push(BenchRow::new(&name, metric.name(), our_median, peer_median, peer.name()));
            }
        }
    }
    rows
}

/// A line for each target: one replica at least as fast as `qemu-nbd`; two at least 1.2 x QEMU's mirror (1.0 x for
/// cold writes), and for sequential writes at least 0.8 x the slower of disk and link.
pub(crate) fn verdicts(results: &[Measurement], cases: &[FioCase]) -> Vec<String> {
    let mut lines = Vec::new();
    for case in cases {
        let metric = case.metrics()[0];
        let rate_of = |server| median(results, server, *case, metric);
        let named = |server: BenchedBlockServer| Some((rate_of(server)?, server.name()));
        let slower = if case.small { None } else { slower_of_disk_and_link(results, *case, metric) };
        let targets = [
            (BenchedBlockServer::Pollux, named(BenchedBlockServer::QemuNbd), 1.0),
            (BenchedBlockServer::Replicas2, slower, 0.8),
            (BenchedBlockServer::Replicas2, named(BenchedBlockServer::QemuMirror), if case.cold { 1.0 } else { 1.2 }),
        ];
        for (ours, peer, least) in targets {
            let Some(value) = rate_of(ours) else { continue };
            let Some((peer, name)) = peer else { continue };
            let ratio = value / peer;
            let what = format!("{} {}", metric.name(), ours.name());
            let met = if ratio >= least { "met   " } else { "MISSED" };
            let case = case.name;
            lines.push(format!(
                "{met}  {case:18} {what:21} {value:.0}, {ratio:.2} x the {peer:.0} of {name}; the target is at least \
                 {least:.1}"
            ));
        }
    }
    lines
}

/// The lower of the two rates, and its description. `None` unless both were measured.
fn slower_of_disk_and_link(results: &[Measurement], case: FioCase, metric: FioMetric) -> Option<(f64, &'static str)> {
    let disk = median(results, BenchedBlockServer::RawDisk, case, metric)?;
    let link = median(results, BenchedBlockServer::RawLink, case, metric)?;
    if disk <= link {
        Some((disk, "the disk, slower than the link"))
    } else {
        Some((link, "the link, slower than the disk"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::CASES;

    fn measurement(server: BenchedBlockServer, case: FioCase, figure: f64) -> Measurement {
        Measurement { server, case, result: FioResult { iops: figure, mb_per_s: figure, p99_us: 100.0 } }
    }

    #[test]
    fn two_replicas_are_compared_with_bottleneck_and_qemu() {
        let case = CASES[5];
        let all = |disk, link, mirror| {
            [
                measurement(BenchedBlockServer::Replicas2, case, 800.0),
                measurement(BenchedBlockServer::RawDisk, case, disk),
                measurement(BenchedBlockServer::RawLink, case, link),
                measurement(BenchedBlockServer::QemuMirror, case, mirror),
            ]
        };
        let verdicts = |disk, link, mirror| verdicts(&all(disk, link, mirror), &[case]);
        let met = |lines: Vec<String>| lines.iter().map(|line| line.starts_with("met")).collect::<Vec<_>>();
        assert_eq!(met(verdicts(1000.0, 5000.0, 600.0)), [true, true]);
        assert_eq!(met(verdicts(5000.0, 1000.0, 700.0)), [true, false]);
        assert_eq!(met(verdicts(1001.0, 1001.0, 600.0)), [false, true]);
        assert!(verdicts(1000.0, 5000.0, 1.0)[0].contains("the disk"));
        assert!(verdicts(5000.0, 1000.0, 1.0)[0].contains("the link"));
    }

    #[test]
    fn unmeasured_server_has_no_verdict_or_row() {
        let case = CASES[1];
        let one = [
            measurement(BenchedBlockServer::Pollux, case, 10.0),
            measurement(BenchedBlockServer::Replicas1, case, 9.0),
        ];
        assert!(verdicts(&one, &[case]).is_empty());
        let rows = rows(&one, &[case], &[BenchedBlockServer::Pollux, BenchedBlockServer::Replicas1]);
        assert_eq!(rows.len(), 2, "{rows:?}");
        assert_eq!((&*rows[0].case, rows[0].ratio, rows[0].peer_name), ("rand-write-4k-qd16-replicas1", 0.9, "pollux"));
    }
}
