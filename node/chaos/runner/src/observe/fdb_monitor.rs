//! Tracks which node emits each guest's frames, from the forwarding database of the lab switch. The switch sees, in
//! order, only frames that passed every gate; TAP counters would include frames that the fence drops.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader},
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use pollux_state::whole_ms;

use crate::child_process;

/// No guest migrates twice within this time.
const DWELL_MIN: Duration = Duration::from_millis(300);
/// The old node's last frame may arrive this long after the new node's first, since different CPUs handle them.
const IN_FLIGHT_MAX: Duration = Duration::from_millis(100);

/// A guest's MAC address appeared on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MacSighting {
    /// Time since monitoring started.
    pub at: Duration,
    pub node: String,
}

/// The nodes on which each MAC address was seen.
type SightingsByMac = BTreeMap<String, Vec<MacSighting>>;

/// Listens until it is dropped.
#[derive(Debug)]
pub struct FdbMonitor {
    by_mac: Arc<Mutex<SightingsByMac>>,
    monitor: Child,
    since_ms: u64,
}

impl FdbMonitor {
    /// Starts monitoring MAC moves in the network namespace of the switch.
    ///
    /// # Errors
    /// `bridge` cannot be started.
    pub fn start(switch: &str) -> io::Result<Self> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", switch, "bridge", "monitor", "fdb"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut monitor = command.process_group(0).spawn()?;
        let by_mac = Arc::new(Mutex::new(SightingsByMac::new()));
        let stdout = monitor.stdout.take();
        let shared = Arc::clone(&by_mac);
        let started = Instant::now();
        let since_ms = now_ms();
        thread::spawn(move || {
            for line in stdout.into_iter().flat_map(|stdout| BufReader::new(stdout).lines()).map_while(Result::ok) {
                if let Some((address, node)) = parse(&line) {
                    record(&mut shared.lock(), address, MacSighting { at: started.elapsed(), node: node.to_owned() });
                }
            }
            // The monitor exited, so the guests' locations are unknown.
            shared.lock().clear();
        });
        Ok(Self { by_mac, monitor, since_ms })
    }

    /// The first moment of listening, in milliseconds since 1970.
    #[must_use]
    pub fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// The sightings of an address since the last call, starting with the previous one. Empty if the monitor is not
    /// running.
    #[must_use]
    pub fn take(&self, address: &str) -> Vec<MacSighting> {
        let mut by_mac = self.by_mac.lock();
        let Some(seen) = by_mac.get_mut(address) else { return Vec::new() };
        let last = seen.last().cloned();
        std::mem::replace(seen, last.into_iter().collect())
    }
}

impl Drop for FdbMonitor {
    fn drop(&mut self) {
        child_process::kill(&mut self.monitor);
    }
}

/// The time, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    whole_ms(now)
}

/// `52:54:00:12:34:56 dev lan-n1 master lan`: the address, and the node.
fn parse(line: &str) -> Option<(&str, &str)> {
    let mut words = line.split_whitespace();
    let address = words.next()?;
    if words.next()? != "dev" {
        return None;
    }
    let port = words.next()?;
    Some((address, port.strip_prefix("lan-")?))
}

/// Skips repeats: the switch ages addresses out and relearns them.
fn record(by_mac: &mut SightingsByMac, address: &str, seen: MacSighting) {
    let history = by_mac.entry(address.to_owned()).or_default();
    if history.last().is_none_or(|last| last.node != seen.node) {
        history.push(seen);
    }
}

/// The sightings in which two nodes emitted at the same time, if any. The first input is the guest's previous location.
#[must_use]
pub fn find_overlap(seen: &[MacSighting]) -> Option<&[MacSighting]> {
    let mut first = 1;
    while first < seen.len() {
        // Sightings that follow each other faster than a guest can migrate form one burst, from `first` to `last`.
        let mut last = first;
        while last + 1 < seen.len() && seen[last + 1].at.saturating_sub(seen[last].at) < DWELL_MIN {
            last += 1;
        }

        // In a handover the address ends up on another node, and flaps only while the old node's frames are in flight.
        let has_moved = seen[last].node != seen[first - 1].node;
        let is_brief = seen[last].at.saturating_sub(seen[first].at) < IN_FLIGHT_MAX;
        if !has_moved || !is_brief {
            return Some(&seen[first - 1..=last]);
        }
        first = last + 1;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sightings(input: &[(u64, &str)]) -> Vec<MacSighting> {
        input.iter().map(|&(ms, node)| MacSighting { at: Duration::from_millis(ms), node: node.into() }).collect()
    }

    #[test]
    fn migration_is_not_an_overlap() {
        assert_eq!(find_overlap(&[]), None);
        assert_eq!(find_overlap(&sightings(&[(0, "n1"), (5_000, "n2"), (9_000, "n1")])), None);
        let late = sightings(&[(0, "n1"), (5_000, "n2"), (5_040, "n1"), (5_041, "n2")]);
        assert_eq!(find_overlap(&late), None, "frames in flight");
    }

    #[test]
    fn one_stale_frame_is_an_overlap() {
        let stale = sightings(&[(0, "n1"), (5_000, "n2"), (20_000, "n1"), (20_030, "n2")]);
        assert_eq!(find_overlap(&stale), Some(&stale[1..]));
        let both = sightings(&[(0, "n1"), (5_000, "n2"), (5_040, "n1"), (5_080, "n2"), (5_120, "n1"), (5_160, "n2")]);
        assert_eq!(find_overlap(&both), Some(&both[..]));
    }

    #[test]
    fn parses_bridge_monitor_output() {
        assert_eq!(parse("52:54:00:c4:a0:01 dev lan-n2 master lan "), Some(("52:54:00:c4:a0:01", "n2")));
        for other in ["52:54:00:c4:a0:01 dev clients master lan", "Deleted 52:54:00:c4:a0:01 dev lan-n2 master lan", ""]
        {
            assert_eq!(parse(other), None);
        }
        let mut by_mac = SightingsByMac::new();
        for input in sightings(&[(1, "n1"), (2, "n1"), (3, "n2")]) {
            record(&mut by_mac, "a", input);
        }
        assert_eq!(by_mac["a"], sightings(&[(1, "n1"), (3, "n2")]));
    }
}
