//! `release`: frees the memory of a large guest, and measures how long that stalls the process (ADR 0074).
//!
//! The memory is in small pages, as after lockstep, which is the slowest case. The baseline frees as much heap.

use std::{
    fs,
    hint::black_box,
    sync::{
        Barrier,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use pollux_bench::{BenchRow, median};
use pollux_memory::GuestMemory;
use pollux_wire::limits::PAGE_BYTES;

/// The allocator maps and unmaps memory for each allocation of this size, in bytes.
const MAPPED_ALLOCATION_BYTES: usize = 64 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The size of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReleaseBenchOptions {
    /// Memory of the guest, in GiB. The machine must have that much available.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=4096))]
    memory: u64,
    /// Number of releases of each kind.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

struct Stalls {
    /// Of the thread that drops the memory.
    caller: Duration,
    /// The longest that another thread waited to map memory.
    other_thread: Duration,
}

pub(crate) fn run(options: &ReleaseBenchOptions) -> Result<Vec<BenchRow>> {
    rustix::thread::disable_transparent_huge_pages(true)?;
    let bytes = options.memory << 30;

    let mut guest = Vec::new();
    let mut heap = Vec::new();
    for _ in 0..options.runs {
        let memory = GuestMemory::create("pollux-bench", bytes)?;
        (0..memory.pages()).for_each(|page| memory.write_page(page, &[1; PAGE_BYTES]));
        guest.push(measure_drop(memory)?);
        heap.push(measure_drop(black_box(vec![1_u8; usize::try_from(bytes)?]))?);
    }

    let case = format!("{} GiB", options.memory);
    let row = |metric, stall: fn(&Stalls) -> Duration| -> Result<BenchRow> {
        let median_ms =
            |all: &[Stalls]| median(all.iter().map(|one| stall(one).as_secs_f64() * 1e3)).context("no runs");
        Ok(BenchRow::new(&case, metric, median_ms(&guest)?, median_ms(&heap)?, "freeing heap"))
    };
    Ok(vec![row("caller_ms", |stalls| stalls.caller)?, row("mmap_wait_ms", |stalls| stalls.other_thread)?])
}

fn measure_drop<T>(memory: T) -> Result<Stalls> {
    let is_released = AtomicBool::new(false);
    let has_started = Barrier::new(2);
    thread::scope(|scope| {
        let mapper = scope.spawn(|| {
            // A thread maps memory as it starts, which the drop would delay unmeasured.
            map_and_unmap();
            has_started.wait();
            longest_mapping(&is_released)
        });
        has_started.wait();
        let caller = drop_and_wait(memory);
        is_released.store(true, Ordering::Relaxed);
        let other_thread = mapper.join().map_err(|_| anyhow!("the measuring thread panicked"))?;
        Ok(Stalls { caller: caller?, other_thread })
    })
}

/// Returns the time of the drop itself, once any thread that it has started has ended.
fn drop_and_wait<T>(memory: T) -> Result<Duration> {
    let count_threads = || fs::read_dir("/proc/self/task").map(Iterator::count);
    let threads_before = count_threads()?;
    let began = Instant::now();
    drop(memory);
    let took = began.elapsed();
    while count_threads()? > threads_before {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(took)
}

fn map_and_unmap() {
    drop(black_box(Vec::<u8>::with_capacity(MAPPED_ALLOCATION_BYTES)));
}

fn longest_mapping(stop: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        map_and_unmap();
        longest = longest.max(began.elapsed());
        thread::sleep(POLL_INTERVAL);
    }
    longest
}
