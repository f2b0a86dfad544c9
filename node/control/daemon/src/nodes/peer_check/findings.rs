//! Tells what to expect of two nodes from their measurements. Pure.

use std::time::Duration;

use pollux_api::{CheckState, CheckView, HostMeasurement, LinkMeasurement, LinkTraffic, SyncMeasurement};
use pollux_link::COPY_CONNECTIONS;
use pollux_raft::RaftTiming;
use pollux_replication::{
    ROUND_TRIP_MS_MAX,
    lockstep_forecast::{TOLERABLE_DELAY, lockstep_memory_mib_max},
};
use pollux_vm::convergence::SWITCHOVER_OVERHEAD_MS;

/// The guest of the examples.
const EXAMPLE_GIB: u32 = 16;
/// The UDP payload that a route with the standard MTU carries over IPv4.
const STANDARD_DATAGRAM_BYTES: u16 = 1_472;
const STANDARD_MTU: u32 = 1_500;
/// A copy that fills a link loses fewer packets than this, per thousand, to find its speed.
const LOST_PERMILLE_MAX: u64 = 20;

pub(super) fn derive(links: &[LinkMeasurement], hosts: &[HostMeasurement]) -> Vec<CheckView> {
    let mut findings = vec![
        migration(&Path::of(links, LinkTraffic::Migration), hosts),
        lockstep(&Path::of(links, LinkTraffic::Lockstep), hosts),
    ];
    findings.extend(volumes(&Path::of(links, LinkTraffic::Storage), hosts));
    findings.extend(links.iter().flat_map(link_warnings));
    findings.extend(hosts.iter().flat_map(disk_warnings));
    findings
}

/// The worse direction of the link for one kind of traffic.
struct Path {
    bytes_per_s: u64,
    round_trip: Duration,
}

impl Path {
    fn of(links: &[LinkMeasurement], traffic: LinkTraffic) -> Self {
        let directions = || links.iter().filter(|link| link.traffic.contains(&traffic));
        Self {
            bytes_per_s: directions().map(|link| link.bytes_per_s).min().unwrap_or(0).max(1),
            round_trip: Duration::from_micros(directions().map(|link| link.round_trip_us).max().unwrap_or(0)),
        }
    }

    fn time_for(&self, gib: u32) -> String {
        match (u64::from(gib) << 30).div_ceil(self.bytes_per_s) {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds.div_ceil(60)),
            seconds => format!("{} hours", seconds.div_ceil(3600)),
        }
    }
}

fn ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1e3)
}

/// The slower scan of the example guest, or the finding that `what` is impossible.
fn example_scan(what: &str, hosts: &[HostMeasurement]) -> Result<Duration, CheckView> {
    let mut slowest = 0;
    for host in hosts {
        let Some(scan_us) = host.scan_us_per_gib else {
            let found = format!("{} cannot track the pages that its guests write", host.node);
            return Err(CheckView::new(what, CheckState::Missing, found, "run `pollux node check` there"));
        };
        slowest = slowest.max(scan_us);
    }
    Ok(Duration::from_micros(slowest) * EXAMPLE_GIB)
}

fn slowest_sync<'a>(disks: impl Iterator<Item = &'a SyncMeasurement>) -> Option<Duration> {
    disks.filter_map(|disk| disk.sync_us).max().map(Duration::from_micros)
}

fn migration(path: &Path, hosts: &[HostMeasurement]) -> CheckView {
    let scan = match example_scan("migration", hosts) {
        Ok(scan) => scan,
        Err(impossible) => return impossible,
    };
    // The device state travels to the target, which commits the switchover: a request to the leader, and its append.
    let commit = path.round_trip * 2 + slowest_sync(hosts.iter().map(|host| &host.log)).unwrap_or_default();
    let pause = Duration::from_millis(SWITCHOVER_OVERHEAD_MS) + scan * 2 + commit;
    let found = format!(
        "a guest that uses {EXAMPLE_GIB} GiB takes about {}, or less if its memory compresses, and pauses for at least \
         {} ms; one that writes more than {} MB/s needs --allow-throttle",
        path.time_for(EXAMPLE_GIB),
        pause.as_millis(),
        path.bytes_per_s / 1_000_000
    );
    CheckView::new("migration", CheckState::Ok, found, "")
}

fn lockstep(path: &Path, hosts: &[HostMeasurement]) -> CheckView {
    let scan = match example_scan("lockstep", hosts) {
        Ok(scan) => scan,
        Err(impossible) => return impossible,
    };
    if path.round_trip > Duration::from_millis(ROUND_TRIP_MS_MAX) {
        let found = format!("a round trip takes {}, and the limit is {ROUND_TRIP_MS_MAX} ms", ms(path.round_trip));
        return CheckView::new("lockstep", CheckState::Missing, found, "use restart protection");
    }

    let mut found = format!(
        "each checkpoint of a guest with {EXAMPLE_GIB} GiB pauses it for at least {}, and replies wait at least {}",
        ms(scan),
        ms(scan + path.round_trip)
    );
    if let Some(mib) = lockstep_memory_mib_max(scan, u64::from(EXAMPLE_GIB) << 10) {
        let tolerable = TOLERABLE_DELAY.as_millis();
        found += &format!("; above {} GiB, those of a busy guest wait more than {tolerable} ms", mib >> 10);
    }
    CheckView::new("lockstep", CheckState::Ok, found, "")
}

/// `None` unless both hosts have a working pool.
fn volumes(path: &Path, hosts: &[HostMeasurement]) -> Option<CheckView> {
    let syncs: Option<Vec<Duration>> = hosts.iter().map(|host| slowest_sync(host.pools.iter())).collect();
    let sync = syncs?.into_iter().max()?;
    let found = format!(
        "a mirrored write takes at least {}, and a flush on the slowest pool {}; the link rebuilds 1 TiB in {}",
        ms(path.round_trip),
        ms(path.round_trip + sync),
        path.time_for(1024)
    );
    Some(CheckView::new("volumes", CheckState::Ok, found, ""))
}

fn link_warnings(link: &LinkMeasurement) -> Vec<CheckView> {
    let LinkMeasurement { from, to, link: number, datagram_bytes, .. } = link;
    let warning = |found: String, todo| CheckView::new(&format!("link {number}"), CheckState::Optional, found, todo);
    if link.failed_over {
        let found = format!("from {from} to {to} it is down, or much slower than another link, which took its traffic");
        return vec![warning(found, "check its cables, switches and addresses")];
    }

    let mut warnings = Vec::new();
    if link.ports < COPY_CONNECTIONS {
        let found = format!(
            "{from} sends copies from {} of {COPY_CONNECTIONS} UDP ports, so a bond cannot spread them",
            link.ports
        );
        warnings.push(warning(found, "let the firewalls pass any source port (docs/start.md, \"Firewall ports\")"));
    }
    if let Some(mtu) = link.mtu.filter(|mtu| *mtu > STANDARD_MTU && *datagram_bytes <= STANDARD_DATAGRAM_BYTES) {
        let found = format!("{from} has an MTU of {mtu}, but jumbo frames do not reach {to}");
        warnings.push(warning(found, "set the same MTU on both hosts, and on every switch between them"));
    }
    if link.lost_permille > LOST_PERMILLE_MAX {
        let found =
            format!("{} % of the packets from {from} to {to} were lost, or overtaken by far", link.lost_permille / 10);
        warnings.push(warning(found, "look for errors and drops in `ip -s link` and on the switches"));
    }
    warnings
}

fn disk_warnings(host: &HostMeasurement) -> Vec<CheckView> {
    let log = format!("log of {}", host.node);
    let pools = host.pools.iter().map(|pool| (format!("pool {}:{}", host.node, pool.name), pool));
    let mut warnings = Vec::new();
    for (what, disk) in [(log.clone(), &host.log)].into_iter().chain(pools) {
        if let Some(error) = &disk.error {
            warnings.push(CheckView::new(
                &what,
                CheckState::Optional,
                format!("not measured: {error}"),
                "see `pollux cluster status`",
            ));
        } else if disk.in_memory {
            let found = "it is in memory, and is lost with the power".to_owned();
            warnings.push(CheckView::new(&what, CheckState::Optional, found, "put it on a disk"));
        }
    }
    // Every change of the cluster waits for it, and so does every failover.
    if let Some(sync) = host.log.sync_us.map(Duration::from_micros)
        && sync >= RaftTiming::DEFAULT.heartbeat / 4
    {
        let found = format!("a sync takes {}, which every failover waits for", ms(sync));
        warnings.push(CheckView::new(
            &log,
            CheckState::Optional,
            found,
            "give the state directory an SSD that guests do not use",
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 10 Gbit/s with jumbo frames.
    fn link() -> LinkMeasurement {
        LinkMeasurement {
            from: "n1".into(),
            to: "n2".into(),
            link: 0,
            traffic: vec![LinkTraffic::Storage, LinkTraffic::Migration, LinkTraffic::Lockstep],
            bytes_per_s: 1 << 30,
            failed_over: false,
            ports: 4,
            bandwidth_limited: false,
            lost_permille: 1,
            round_trip_us: 200,
            round_trip_max_us: 900,
            mtu: Some(9_000),
            datagram_bytes: 6_500,
        }
    }

    fn host() -> HostMeasurement {
        let disk = SyncMeasurement { name: "nvme".into(), sync_us: Some(300), in_memory: false, error: None };
        HostMeasurement { node: "n1".into(), log: disk.clone(), pools: vec![disk], scan_us_per_gib: Some(250) }
    }

    fn complaints(link: LinkMeasurement, host: HostMeasurement) -> Vec<(String, CheckState)> {
        let findings = derive(&[link], &[host]).into_iter().filter(|finding| finding.state != CheckState::Ok);
        findings.map(|finding| (finding.what, finding.state)).collect()
    }

    #[test]
    fn expectations_follow_the_slower_direction() {
        let slower = LinkMeasurement { bytes_per_s: 1 << 29, ..link() };
        let findings = derive(&[link(), slower], &[host()]);
        let texts: Vec<&str> = findings.iter().map(|finding| finding.found.as_str()).collect();
        assert!(texts[0].contains("about 32 s") && texts[0].contains("536 MB/s"), "{texts:?}");
        assert!(texts[1].contains("at least 4.0 ms") && texts[1].contains("above 133 GiB"), "{texts:?}");
        assert!(texts[2].contains("pool 0.5 ms") && texts[2].contains("35 min"), "{texts:?}");
        assert_eq!(texts.len(), 3);
    }

    #[test]
    fn faults_of_a_link_are_named() {
        let warning = [("link 0".to_owned(), CheckState::Optional)];
        assert_eq!(complaints(LinkMeasurement { datagram_bytes: 1_452, ..link() }, host()), warning);
        assert_eq!(complaints(LinkMeasurement { datagram_bytes: 1_452, mtu: Some(1_500), ..link() }, host()), []);
        assert_eq!(complaints(LinkMeasurement { lost_permille: 50, ..link() }, host()), warning);
        assert_eq!(complaints(LinkMeasurement { ports: 1, ..link() }, host()), warning);
        assert_eq!(complaints(LinkMeasurement { failed_over: true, ..link() }, host()), warning);
        let distant = LinkMeasurement { round_trip_us: 160_000, ..link() };
        assert_eq!(complaints(distant, host()), [("lockstep".to_owned(), CheckState::Missing)]);
    }

    #[test]
    fn faults_of_a_host_are_named() {
        let slow = HostMeasurement { log: SyncMeasurement { sync_us: Some(40_000), ..host().log }, ..host() };
        assert_eq!(complaints(link(), slow), [("log of n1".to_owned(), CheckState::Optional)]);
        let untracked = complaints(link(), HostMeasurement { scan_us_per_gib: None, ..host() });
        assert_eq!(untracked, ["migration", "lockstep"].map(|what| (what.to_owned(), CheckState::Missing)));
    }
}
