//! The trace of a run. Its tail goes into failure reports, and its hash must match between runs of one seed.

use std::{collections::VecDeque, fmt};

/// Lines of a failure's report.
const TAIL_LINES: usize = 200;

/// The last lines of a run, and a hash of all lines.
pub(crate) struct SimRunTrace {
    lines: VecDeque<String>,
    hash: u64,
    print: bool,
}

impl SimRunTrace {
    pub(crate) fn new(print: bool) -> Self {
        Self { lines: VecDeque::with_capacity(TAIL_LINES), hash: 0xCBF2_9CE4_8422_2325, print }
    }

    pub(crate) fn line(&mut self, now: u64, text: fmt::Arguments<'_>) {
        let line = format!("{now:>7} {text}");
        // FNV-1a.
        for byte in line.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01B3);
        }
        if self.print {
            println!("{line}");
        }
        if self.lines.len() == TAIL_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back(line);
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn tail(&self) -> Vec<String> {
        self.lines.iter().cloned().collect()
    }
}
