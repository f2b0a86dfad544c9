//! Detects split brain: whether two instances of the guest ever emitted frames at the same time.
//!
//! A node writes its guest's frames into the TAP, where the kernel counts them as *received*. The [`SplitBrainSampler`]
//! reads those counters in each node's network namespace every millisecond or two, and the [`SplitBrainDetector`]
//! interprets them.
//!
//! # The rule
//!
//! One node emits, and in a migration another takes over. The old owner stops before the new one starts, and cannot be
//! the owner again within [`DWELL_MIN`], because no migration is that fast. So there are two owners if a just-replaced
//! node emits again. If both counters grow within one sample, their order is unknown; that is a handover provided only
//! the new node emits afterwards, and counts as `undecided`. This catches two instances that overlap for more than one
//! sample, and a single stale frame while the owner is busy. `switches` counts changes of emitter: with a busy guest,
//! exactly one per migration.
//!
//! The rule assumes a single guest: all TAPs with the prefix count as its own.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};

use crate::{
    instrument_interface::{ProbeInstrument, TOTAL},
    interface_counters,
    longest_gap::{LongestGapTracker, milliseconds},
    threads::{ProbeThreads, SharedProbeState},
};

/// Shortest time after which a replaced owner may be the owner again.
pub const DWELL_MIN: Duration = Duration::from_millis(200);
/// Most bytes read of one node's interface table.
const TABLE_BYTES_MAX: usize = 64 << 10;

/// The figures of one window, or of all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SplitBrainReport {
    pub window: String,
    /// Nodes that emitted at the same time, at most. 0 if nobody emitted.
    pub owners_max: usize,
    /// Number of times that the emitting node changed.
    pub switches: u64,
    /// Handovers whose order cannot be seen, because both nodes emitted between two samples.
    pub undecided: u64,
    /// The nodes that emitted, sorted.
    pub emitters: BTreeSet<String>,
    /// Frames emitted by all nodes.
    pub frames: u64,
    /// Samples taken.
    pub samples: u64,
    /// Longest time between two samples, in milliseconds: the resolution at its worst.
    pub longest_sample_gap_ms: f64,
}

impl SplitBrainReport {
    fn add(&mut self, other: &Self) {
        self.owners_max = self.owners_max.max(other.owners_max);
        self.switches += other.switches;
        self.undecided += other.undecided;
        self.emitters.extend(other.emitters.iter().cloned());
        self.frames += other.frames;
        self.samples += other.samples;
        self.longest_sample_gap_ms = self.longest_sample_gap_ms.max(other.longest_sample_gap_ms);
    }
}

/// Applies the rule to samples. It has no clock and does no I/O.
#[derive(Debug)]
struct SplitBrainDetector {
    names: Vec<String>,
    owner: Option<usize>,
    /// Time at which each node was last replaced as the owner.
    replaced: Vec<Option<Instant>>,
    samples: LongestGapTracker,
    window: SplitBrainReport,
    total: SplitBrainReport,
}

impl SplitBrainDetector {
    fn new(names: Vec<String>, start: Instant) -> Self {
        let replaced = vec![None; names.len()];
        let samples = LongestGapTracker::new(start);
        let total = SplitBrainReport { window: TOTAL.to_owned(), ..SplitBrainReport::default() };
        Self { names, owner: None, replaced, samples, window: SplitBrainReport::default(), total }
    }

    /// Takes in how many frames each node emitted since the sample before.
    fn sample(&mut self, now: Instant, frames: &[u64]) {
        self.samples.event(now);
        self.window.samples += 1;
        let emitting: Vec<usize> = (0..frames.len()).filter(|node| frames[*node] > 0).collect();
        if emitting.is_empty() {
            return;
        }
        self.window.frames += frames.iter().sum::<u64>();
        self.window.emitters.extend(emitting.iter().map(|node| self.names[*node].clone()));

        let others: Vec<usize> = emitting.iter().copied().filter(|node| Some(*node) != self.owner).collect();
        self.window.owners_max = self.window.owners_max.max(self.owners(now, emitting.len(), &others));

        let Some(new) = others.first().copied() else { return };
        if let Some(old) = self.owner.replace(new) {
            self.replaced[old] = Some(now);
            self.window.switches += 1;
            self.window.undecided += u64::from(emitting.contains(&old));
        }
    }

    /// The number of owners implied by a sample with `emitting` nodes, of which `others` are not the current owner.
    fn owners(&self, now: Instant, emitting: usize, others: &[usize]) -> usize {
        let just_replaced = |node: &usize| {
            self.replaced[*node].is_some_and(|at: Instant| now.saturating_duration_since(at) < DWELL_MIN)
        };
        let replaced_node_emits = others.iter().any(just_replaced);
        let owner_emits = emitting > others.len();
        match (owner_emits, replaced_node_emits) {
            // The owner and, if anyone, the one that takes over from it.
            (true, false) => emitting.saturating_sub(1).max(1),
            (true, true) | (false, false) => emitting,
            // The current owner did not emit in this sample, but did within the minimum dwell time.
            (false, true) => emitting + 1,
        }
    }

    fn close_window(&mut self, name: &str, now: Instant) -> SplitBrainReport {
        let mut report = std::mem::take(&mut self.window);
        name.clone_into(&mut report.window);
        report.longest_sample_gap_ms = milliseconds(self.samples.close_window(now));
        self.total.add(&report);
        report
    }
}

/// One node's interface table, read in its own network namespace from any thread.
#[derive(Debug)]
struct NetnsInterfaceCounters {
    file: File,
    prefix: String,
    frames: Option<u64>,
}

impl NetnsInterfaceCounters {
    /// A thread enters the namespace and opens its own view of the table; the opened file stays with that namespace.
    fn open(netns: &Path, prefix: &str) -> io::Result<Self> {
        let namespace = File::open(netns)?;
        let opened = thread::spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/net/dev")
        });
        let file = opened.join().map_err(|_| io::Error::other("the thread that enters the namespace panicked"))??;
        Ok(Self { file, prefix: prefix.to_owned(), frames: None })
    }

    /// Frames emitted since the last call. A TAP that went away took its count with it: then nothing grew.
    fn new_frames(&mut self, buffer: &mut [u8]) -> io::Result<u64> {
        let mut length = 0;
        while length < buffer.len() {
            match self.file.read_at(&mut buffer[length..], length as u64)? {
                0 => break,
                more => length += more,
            }
        }
        let frames = received_frames(&String::from_utf8_lossy(&buffer[..length]), &self.prefix);
        // What was counted before the first sample was not emitted since.
        let before = self.frames.replace(frames).unwrap_or(frames);
        Ok(frames.saturating_sub(before))
    }
}

/// Adds up the received packets of all interfaces whose name begins with the prefix, in the format of `/proc/net/dev`.
fn received_frames(table: &str, prefix: &str) -> u64 {
    interface_counters::parse(table)
        .filter(|interface| interface.name.starts_with(prefix))
        .map(|interface| interface.rx_frames)
        .sum()
}

/// A node to watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitBrainWatchedNode {
    /// The node's name, for the report.
    pub node: String,
    /// Its network namespace, as a path.
    pub netns: PathBuf,
}

/// The running instrument. Dropping it stops its thread, too.
#[derive(Debug)]
pub struct SplitBrainSampler {
    threads: ProbeThreads<SplitBrainDetector>,
}

impl SplitBrainSampler {
    /// Starts to read the counters of every node's TAPs with this prefix every `interval`. Needs the right to enter the
    /// namespaces.
    pub fn start(nodes: &[SplitBrainWatchedNode], prefix: &str, interval: Duration) -> io::Result<Self> {
        let mut tables = Vec::with_capacity(nodes.len());
        for SplitBrainWatchedNode { node, netns } in nodes {
            let describe = |error| format!("cannot enter the namespace {} of {node}: {error}", netns.display());
            let table = NetnsInterfaceCounters::open(netns, prefix);
            tables.push(table.map_err(|error| io::Error::new(error.kind(), describe(error)))?);
        }
        let names = nodes.iter().map(|watched| watched.node.clone()).collect();
        let mut threads = ProbeThreads::new(SplitBrainDetector::new(names, Instant::now()));
        threads.spawn(move |tracker| watch(tables, interval, tracker));
        Ok(Self { threads })
    }
}

impl ProbeInstrument for SplitBrainSampler {
    type Report = SplitBrainReport;

    fn mark(&self, name: &str) -> SplitBrainReport {
        self.threads.lock().close_window(name, Instant::now())
    }

    fn finish(mut self) -> SplitBrainReport {
        self.threads.stop();
        let mut tracker = self.threads.lock();
        tracker.close_window("rest", Instant::now());
        tracker.total.clone()
    }
}

fn watch(mut tables: Vec<NetnsInterfaceCounters>, interval: Duration, tracker: &SharedProbeState<SplitBrainDetector>) {
    let mut buffer = vec![0; TABLE_BYTES_MAX];
    let mut due = Instant::now();
    while !tracker.is_stopped() {
        // A table that can no longer be read is that of a node which is gone, and emits nothing.
        let frames: Vec<u64> = tables.iter_mut().map(|table| table.new_frames(&mut buffer).unwrap_or(0)).collect();
        tracker.lock().sample(Instant::now(), &frames);
        due = (due + interval).max(Instant::now());
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one sample every 2 ms. A letter is an emitting node, a dot is none, and brackets group one sample.
    fn report_for(samples: &str) -> SplitBrainReport {
        let start = Instant::now();
        let mut tracker = SplitBrainDetector::new(vec!["a".into(), "b".into(), "c".into()], start);
        let mut at = start;
        let mut inside = false;
        let mut frames = [0; 3];
        for letter in samples.chars() {
            match letter {
                '[' => inside = true,
                ']' => inside = false,
                'a' => frames[0] += 1,
                'b' => frames[1] += 1,
                'c' => frames[2] += 1,
                _ => {}
            }
            if !inside {
                at += Duration::from_millis(2);
                tracker.sample(at, &std::mem::take(&mut frames));
            }
        }
        tracker.close_window("w", at)
    }

    #[test]
    fn migration_has_one_owner_at_any_time() {
        let report = report_for("aaaa.aa....bbbb.bb");
        assert_eq!((report.owners_max, report.switches, report.undecided), (1, 1, 0));
        assert_eq!(report.emitters, BTreeSet::from(["a".to_owned(), "b".to_owned()]));
        assert_eq!(report_for("....").owners_max, 0);
    }

    #[test]
    fn spaced_migrations_have_one_owner() {
        let dwell = "b".repeat(150);
        let report = report_for(&format!("aaa..{dwell}..aaa..{}ccc", "a".repeat(150)));
        assert_eq!((report.owners_max, report.switches), (1, 3));
    }

    #[test]
    fn a_handover_inside_one_sample_is_one_owner_but_undecided() {
        let report = report_for("aaa[ab]bbb");
        assert_eq!((report.owners_max, report.switches, report.undecided), (1, 1, 1));
    }

    #[test]
    fn two_that_emit_alternately_or_together_are_two_owners() {
        assert_eq!(report_for("aaababab").owners_max, 2);
        assert_eq!(report_for("aaa[ab][ab]bb").owners_max, 2);
        assert_eq!(report_for("aaa[ab]b...abbb").owners_max, 2);
    }

    #[test]
    fn one_late_frame_of_a_stale_copy_is_two_owners() {
        assert_eq!(report_for("aaa..bbbbbb.abbbb").owners_max, 2);
        // Also when it wakes up long after: the owner it seemed to replace emits at once again.
        assert_eq!(report_for(&format!("aaa..{}a{}", "b".repeat(500), "b".repeat(5))).owners_max, 2);
    }

    #[test]
    fn three_at_once_are_not_one_handover() {
        assert_eq!(report_for("aaa[abc]").owners_max, 2);
        assert_eq!(report_for("aaa[abc][abc]").owners_max, 3);
    }

    #[test]
    fn only_the_received_packets_of_taps_count() {
        let table = "Inter-|   Receive                |  Transmit\n face |bytes    packets errs|bytes    packets\n    \
                     lo:     100       9    0 0 0 0 0 0   100 9 0 0 0 0 0 0\npx1a2b: 4200      40    0 0 0 0 0 0   1 2 0 0 0 0 0 0\n   \
                     px2:0 2 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n";
        assert_eq!(received_frames(table, "px"), 42);
        assert_eq!(received_frames(table, "px2"), 2);
        assert_eq!(received_frames("", "px"), 0);
    }
}
