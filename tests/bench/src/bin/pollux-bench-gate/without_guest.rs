//! Measures the gate without a guest: one thread writes frames to the wire as fast as it can, as QEMU's main loop would
//! with any number of queues. The peer is that thread: how many frames it writes, and what each costs it.

use std::{
    os::fd::OwnedFd,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use nix::time::{ClockId, clock_gettime};
use pollux_bench::{BenchRow, median};
use pollux_net::GuardRules;

use crate::{MAC, MTU, open_gate, tap_counters};

/// Each case with its TCP payload, in bytes. The last is one frame for segmentation offload.
const CASES: [(&str, u16); 3] = [("wire-small", 6), ("wire-full", SEGMENT_BYTES), ("wire-64k", 44 * SEGMENT_BYTES)];
const SEGMENT_BYTES: u16 = 1460;
const METRICS: [&str; 3] = ["frames_per_s", "mb_per_s", "cpu_us_per_frame"];

/// The [`METRICS`] of one run.
struct WireSample {
    gate: [f64; 3],
    writer: [f64; 3],
}

/// The counters at one moment, as the writing thread reads them.
struct WireCounters {
    passed_frames: f64,
    process_cpu_us: f64,
    writer_cpu_us: f64,
}

impl WireCounters {
    fn read() -> Result<Self> {
        let cpu_us = |clock| clock_gettime(clock).map(|time| Duration::from(time).as_secs_f64() * 1e6);
        Ok(Self {
            passed_frames: tap_counters()?.frames as f64,
            process_cpu_us: cpu_us(ClockId::CLOCK_PROCESS_CPUTIME_ID)?,
            writer_cpu_us: cpu_us(ClockId::CLOCK_THREAD_CPUTIME_ID)?,
        })
    }
}

pub(crate) fn run(
    runtime: &tokio::runtime::Runtime,
    runs: u32,
    length: Duration,
    rules: GuardRules,
) -> Result<Vec<BenchRow>> {
    let (_port, wire) = open_gate(runtime, MTU, rules)?;
    let mut rows = Vec::new();
    for (case, payload) in CASES {
        let frame = frame(payload);
        let mut samples = Vec::new();
        for _ in 0..runs {
            samples.push(measure(&wire, &frame, payload, length)?);
        }

        for (index, metric) in METRICS.into_iter().enumerate() {
            let Some(gate) = median(samples.iter().map(|sample| sample.gate[index])) else { continue };
            let Some(writer) = median(samples.iter().map(|sample| sample.writer[index])) else { continue };
            rows.push(BenchRow::new(case, metric, gate, writer, "writer"));
        }
    }
    Ok(rows)
}

/// Writes `frame`, which carries `payload` bytes, again and again for `length`.
fn measure(wire: &OwnedFd, frame: &[u8], payload: u16, length: Duration) -> Result<WireSample> {
    let began = Instant::now();
    let before = WireCounters::read()?;
    let mut written = 0.0;
    while began.elapsed() < length {
        rustix::io::write(wire, frame).context("cannot write to the wire")?;
        written += 1.0;
    }
    let after = WireCounters::read()?;
    let seconds = began.elapsed().as_secs_f64();

    let passed = after.passed_frames - before.passed_frames;
    let process_us = after.process_cpu_us - before.process_cpu_us;
    let writer_us = after.writer_cpu_us - before.writer_cpu_us;
    // The gate runs on the other threads of this process.
    let gate_us = process_us - writer_us;
    let rates = |frames: f64, us: f64| [frames / seconds, frames * f64::from(payload) / 1e6 / seconds, us / frames];
    Ok(WireSample { gate: rates(passed, gate_us), writer: rates(written, writer_us) })
}

/// An offload header and a TCP segment, for a MAC address that nobody has.
fn frame(payload: u16) -> Vec<u8> {
    let is_large = u8::from(payload > SEGMENT_BYTES);
    // Checksum needed, TCP segmentation; then the length of the headers, the segment size, and where the checksum goes.
    let mut frame = vec![1, is_large];
    frame.extend([54, SEGMENT_BYTES * u16::from(is_large), 34, 16].iter().flat_map(|field| field.to_le_bytes()));
    // Ethernet: destination, source and the type IPv4.
    frame.extend([&[2, 0, 0, 0, 0, 1][..], &MAC.0, &[8, 0]].concat());
    // IPv4. Its total length includes 40 bytes of IP and TCP headers.
    let [high, low] = (40 + payload).to_be_bytes();
    frame.extend([0x45, 0, high, low, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 79, 0, 10, 10, 79, 0, 11]);
    // TCP, from and to port 9, with only the ACK flag.
    frame.extend([0, 9, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x10, 0xff, 0xff, 0, 0, 0, 0]);
    frame.resize(frame.len() + usize::from(payload), 0x5a);
    frame
}
