//! The disk workload: continuously writes, flushes and reads back blocks of `/dev/vda`, and tracks what each must hold.
//!
//! Each write of block *i* increments its number. Its first words are its index, that number and a digest of all
//! blocks' numbers, and the rest is derived from the first two. Only one thread uses the disk, so a read must return the last completed write. A failed write may
//! leave either version or a mix, which is read once and accepted from then on. After a reboot [`DiskWorkload::adopt`]
//! accepts the disk's contents, after checking that every block is intact and, as far as the client knows, holds at
//! least what was flushed.

use std::{
    fs::{File, OpenOptions},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use nix::libc;

const BLOCK_BYTES: usize = 4096;
const WORDS: usize = BLOCK_BYTES / 8;
/// The word of a block that has the [`digest`] of the disk after its write.
const DIGEST_WORD: usize = 2;
/// Start of the blocks on the disk, in bytes: the space before it is left to a boot loader.
const BASE: u64 = 1 << 20;
/// Blocks in one request when all are read. With one each, an emulated guest on a busy machine needs 10 ms a block.
const BLOCKS_PER_READ: usize = 32;
/// Writes between flushes.
const WRITES_PER_FLUSH: u64 = 16;
/// Blocks at most: a gigabyte.
const BLOCKS_MAX: usize = 262_144;
/// Number of recent write latencies kept.
const LATENCY_SAMPLES_MAX: usize = 65_536;

/// Pause between steps in a burst: enough for other threads to take the lock.
const BURST_PAUSE: Duration = Duration::from_millis(2);

/// Direct I/O needs memory at a multiple of this.
#[repr(C, align(4096))]
struct DirectIoBlock([u8; BLOCK_BYTES]);

/// Consecutive blocks, aligned like one.
#[repr(C, align(4096))]
struct DirectIoBuffer([u8; BLOCKS_PER_READ * BLOCK_BYTES]);

/// The workload on one disk.
#[derive(Default)]
pub(crate) struct DiskWorkload {
    state: Arc<Mutex<DiskWorkloadState>>,
}

#[derive(Default)]
struct DiskWorkloadState {
    device: String,
    /// The number that each block holds.
    expected: Vec<u64>,
    /// Their [`digest`].
    digest: u64,
    running: bool,
    /// A flush follows each write.
    flushes_each: bool,
    /// The rate limit is lifted until then.
    burst_until: Option<Instant>,
    /// Incremented when the workload is replaced, so that the old thread exits.
    generation: u64,
    writes: u64,
    reads: u64,
    flushes: u64,
    errors: u64,
    /// The first error or mismatch.
    first_error: Option<String>,
    longest: Duration,
    /// Durations of writes, without the flushes after them, in microseconds; beyond [`LATENCY_SAMPLES_MAX`] a new one replaces the oldest.
    latencies_us: Vec<u32>,
    timed: usize,
}

impl DiskWorkload {
    /// Writes, flushes and reads the first `blocks` blocks of `device`, `rate` times a second, until it is stopped. A rate of 0 stops.
    /// Blocks that were used before hold what they held.
    pub(crate) fn start(&self, device: &str, blocks: usize, rate: u64) -> Result<String, String> {
        if blocks == 0 || blocks > BLOCKS_MAX {
            return Err(format!("give 1 to {BLOCKS_MAX} blocks"));
        }
        let file = open(device)?;
        let mut state = self.state();
        state.generation += 1;
        if state.device != device {
            device.clone_into(&mut state.device);
            state.expected.clear();
            state.digest = 0;
        }
        if state.expected.len() < blocks {
            state.expected.resize(blocks, 0);
        }
        state.running = rate > 0;
        state.longest = Duration::ZERO;
        state.latencies_us.clear();
        state.timed = 0;
        let generation = state.generation;
        let shared = Arc::clone(&self.state);
        drop(state);
        if rate > 0 {
            thread::Builder::new()
                .name("disk".into())
                .spawn(move || work(&shared, &file, generation, blocks, rate))
                .map_err(|error| error.to_string())?;
        }
        Ok(format!("OK {blocks}"))
    }

    /// Lifts the rate limit for this long, from the next step on.
    pub(crate) fn burst(&self, time: Duration) -> Result<String, String> {
        self.state().burst_until = Some(Instant::now().checked_add(time).ok_or("that is too long")?);
        Ok("OK".to_owned())
    }

    /// Reports counts and latencies, or the first error or mismatch.
    pub(crate) fn report(&self) -> Result<String, String> {
        let state = self.state();
        if let Some(mismatch) = &state.first_error {
            return Err(mismatch.clone());
        }
        let DiskWorkloadState { writes, reads, flushes, errors, longest, .. } = &*state;
        let longest = longest.as_millis();
        let p99 = percentile_99(&state.latencies_us);
        Ok(format!(
            "OK writes {writes} reads {reads} flushes {flushes} errors {errors} longest_ms {longest} p99_us {p99}"
        ))
    }

    /// Reads every block and compares it with what must be there.
    pub(crate) fn check(&self) -> Result<String, String> {
        let state = self.state();
        if let Some(mismatch) = &state.first_error {
            return Err(mismatch.clone());
        }
        let found = read_all(&open(&state.device)?, state.expected.len())?;
        for (block, (found, expected)) in found.iter().zip(&state.expected).enumerate() {
            if found != expected {
                return Err(format!("block {block} holds number {found}, not {expected}"));
            }
        }
        Ok(format!("OK {}", state.expected.len()))
    }

    /// Accepts the contents of `device` as expected, after a reboot. Returns the sum of all numbers, which never
    /// decreases unless flushed data is lost.
    pub(crate) fn adopt(&self, device: &str, blocks: usize) -> Result<String, String> {
        if blocks > BLOCKS_MAX {
            return Err(format!("at most {BLOCKS_MAX} blocks"));
        }
        self.adopt_file(device, &open(device)?, blocks)
    }

    fn adopt_file(&self, device: &str, file: &File, blocks: usize) -> Result<String, String> {
        // Locked before the read: a client that retries after a timeout adopts a disk that is already being written.
        let mut state = self.state();
        let expected = read_all(file, blocks)?;
        let sum: u64 = expected.iter().sum();
        state.generation += 1;
        state.running = false;
        device.clone_into(&mut state.device);
        state.digest = digest(&expected);
        state.expected = expected;
        Ok(format!("OK {sum}"))
    }

    /// The sum of all numbers that are on stable storage now: flushes first.
    pub(crate) fn flush_sum(&self) -> Result<String, String> {
        let state = self.state();
        sync_device(&state.device)?;
        let sum: u64 = state.expected.iter().sum();
        Ok(format!("OK {sum}"))
    }

    /// The number of each block that is on stable storage now, in order: flushes first, and after each write from then on. A sum hides a block that
    /// is lost behind others that were written since.
    pub(crate) fn flush_each(&self) -> Result<String, String> {
        let mut state = self.state();
        state.flushes_each = true;
        sync_device(&state.device)?;
        let numbers: Vec<String> = state.expected.iter().map(u64::to_string).collect();
        Ok(format!("OK {}", numbers.join(" ")))
    }

    fn state(&self) -> MutexGuard<'_, DiskWorkloadState> {
        // No code panics with the lock held, so poisoned state is still consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The 99th percentile, in microseconds; 0 without samples.
fn percentile_99(took_us: &[u32]) -> u32 {
    let mut sorted = took_us.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() * 99 / 100).copied().unwrap_or(0)
}

fn open(device: &str) -> Result<File, String> {
    if !device.starts_with("/dev/") {
        return Err(format!("{device} is no device"));
    }
    let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(device);
    file.map_err(|error| format!("{device}: {error}"))
}

fn sync_device(device: &str) -> Result<(), String> {
    open(device)?.sync_data().map_err(|error| format!("flushing: {error}"))
}

/// The content of a block that holds `number`.
fn content(block: usize, number: u64) -> Box<DirectIoBlock> {
    let mut content = Box::new(DirectIoBlock([0; BLOCK_BYTES]));
    let mut seed = (block as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ number.wrapping_mul(0xd1b5_4a32_d192_ed03);
    for (word, bytes) in content.0.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        let value = match word {
            0 => block as u64,
            1 => number,
            _ => seed,
        };
        bytes.copy_from_slice(&value.to_le_bytes());
    }
    content
}

/// A hash of the numbers of all blocks. It is a sum, so that a write updates it in one step.
fn digest(numbers: &[u64]) -> u64 {
    numbers.iter().enumerate().fold(0, |sum, (block, number)| sum.wrapping_add(digest_term(block, *number)))
}

fn digest_term(block: usize, number: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    (block, number).hash(&mut hasher);
    if number == 0 { 0 } else { hasher.finish() }
}

/// Checks that the first `blocks` blocks of a disk's copy are intact, and that the disk once had them all at the same
/// time: then the block that was written last has their digest. Returns their numbers.
pub(crate) fn check_image(file: &File, blocks: usize) -> Result<String, String> {
    let numbers = read_all(file, blocks)?;
    let wanted = digest(&numbers).to_le_bytes();
    let mut found = [0; 8];
    let mut has_digest =
        |block| file.read_exact_at(&mut found, offset(block) + 8 * DIGEST_WORD as u64).is_ok() && found == wanted;
    if !(0..blocks).any(&mut has_digest) {
        return Err("its blocks are from different moments".to_owned());
    }
    Ok(format!("OK {}", numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")))
}

fn offset(block: usize) -> u64 {
    BASE + (block * BLOCK_BYTES) as u64
}

/// The number that a block holds; 0 if it was never written.
fn read(file: &File, block: usize) -> Result<u64, String> {
    let mut found = Box::new(DirectIoBlock([0; BLOCK_BYTES]));
    file.read_exact_at(&mut found.0, offset(block)).map_err(|error| format!("reading block {block}: {error}"))?;
    number_in(block, &found.0)
}

/// The numbers that the first `blocks` blocks hold.
fn read_all(file: &File, blocks: usize) -> Result<Vec<u64>, String> {
    let mut buffer = Box::new(DirectIoBuffer([0; BLOCKS_PER_READ * BLOCK_BYTES]));
    let mut numbers = Vec::with_capacity(blocks);
    for first in (0..blocks).step_by(BLOCKS_PER_READ) {
        let found = &mut buffer.0[..BLOCKS_PER_READ.min(blocks - first) * BLOCK_BYTES];
        file.read_exact_at(found, offset(first)).map_err(|error| format!("reading from block {first} on: {error}"))?;
        for (block, found) in (first..).zip(found.as_chunks::<BLOCK_BYTES>().0) {
            numbers.push(number_in(block, found)?);
        }
    }
    Ok(numbers)
}

/// The number in the bytes that were read from a block, if they are what was written with it; 0 if they are all zero.
fn number_in(block: usize, found: &[u8]) -> Result<u64, String> {
    if found == [0; BLOCK_BYTES] {
        return Ok(0);
    }
    let mut number = [0; 8];
    number.copy_from_slice(&found[8..16]);
    let number = u64::from_le_bytes(number);
    let expected = content(block, number);
    let mut words = expected.0.as_chunks::<8>().0.iter().zip(found.as_chunks::<8>().0.iter()).enumerate();
    let mismatch = words.position(|(word, (a, b))| a != b && word != DIGEST_WORD);
    match mismatch {
        None => Ok(number),
        Some(word) => Err(format!("block {block} with number {number} is wrong from word {word} of {WORDS} on")),
    }
}

fn work(shared: &Mutex<DiskWorkloadState>, file: &File, generation: u64, blocks: usize, rate: u64) {
    let pause = Duration::from_micros(1_000_000 / rate);
    let mut seed = generation.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let started = Instant::now();
    let mut next = started;
    let mut round = 0_u64;
    loop {
        // Mix in the clock, so that a guest resumed from an earlier state diverges. Otherwise a disk that is ahead of
        // it would go unnoticed.
        seed ^= u64::from(started.elapsed().subsec_nanos());
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        let block = usize::try_from(seed >> 16).unwrap_or(0) % blocks;
        let in_burst = {
            // Held for the whole step, so that a check never sees half of one.
            let mut state = shared.lock().unwrap_or_else(PoisonError::into_inner);
            if state.generation != generation || !state.running {
                return;
            }
            let started = Instant::now();
            step(&mut state, file, block, round);
            state.longest = state.longest.max(started.elapsed());
            state.burst_until.is_some_and(|until| started < until)
        };
        round += 1;
        next = if in_burst { Instant::now() + BURST_PAUSE.min(pause) } else { next + pause };
        match next.checked_duration_since(Instant::now()) {
            Some(left) => thread::sleep(left),
            // Missed steps are skipped.
            None => next = Instant::now(),
        }
    }
}

fn step(state: &mut DiskWorkloadState, file: &File, block: usize, round: u64) {
    if round % 4 == 3 {
        state.reads += 1;
        match read(file, block) {
            Ok(found) if found == state.expected[block] => {}
            Ok(found) => {
                let expected = state.expected[block];
                state.first_error.get_or_insert(format!("block {block} holds number {found}, not {expected}"));
            }
            Err(why) => {
                state.errors += 1;
                state.first_error.get_or_insert(why);
            }
        }
        return;
    }
    let number = state.expected[block] + 1;
    let digest = state.digest.wrapping_sub(digest_term(block, number - 1)).wrapping_add(digest_term(block, number));
    let mut content = content(block, number);
    content.0[8 * DIGEST_WORD..][..8].copy_from_slice(&digest.to_le_bytes());
    let started = Instant::now();
    let wrote = file.write_all_at(&content.0, offset(block));
    record_latency(state, started.elapsed());
    let is_due = flush_is_due(state.flushes_each, round);
    let done = wrote.and_then(|()| if is_due { flush(state, file) } else { Ok(()) });
    match done {
        Ok(()) => {
            state.writes += 1;
            state.expected[block] = number;
            state.digest = digest;
        }
        Err(error) => {
            state.errors += 1;
            state.first_error.get_or_insert(format!("writing block {block}: {error}"));
        }
    }
}

fn record_latency(state: &mut DiskWorkloadState, took: Duration) {
    let took_us = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
    let at = state.timed % LATENCY_SAMPLES_MAX;
    match state.latencies_us.get_mut(at) {
        Some(oldest) => *oldest = took_us,
        None => state.latencies_us.push(took_us),
    }
    state.timed += 1;
}

fn flush_is_due(after_each: bool, round: u64) -> bool {
    after_each || round.is_multiple_of(WRITES_PER_FLUSH)
}

fn flush(state: &mut DiskWorkloadState, file: &File) -> io::Result<()> {
    state.flushes += 1;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use nix::sys::memfd::{MFdFlags, memfd_create};

    use super::*;

    #[test]
    fn content_depends_on_index_and_number() {
        assert_eq!(content(3, 7).0, content(3, 7).0);
        assert_ne!(content(3, 7).0, content(3, 8).0);
        assert_ne!(content(3, 7).0, content(4, 7).0);
        assert_eq!(content(3, 7).0[8], 7);
    }

    #[test]
    fn reading_all_blocks_finds_each_number_and_a_damaged_byte() {
        let blocks = 2 * BLOCKS_PER_READ + 1;
        let file = File::from(memfd_create("disk", MFdFlags::empty()).unwrap());
        let written: Vec<u64> = (0..blocks as u64).map(|block| block % 3).collect();
        for (block, number) in written.iter().enumerate().filter(|(_, number)| **number != 0) {
            file.write_all_at(&content(block, *number).0, offset(block)).unwrap();
        }
        assert_eq!(read_all(&file, blocks), Ok(written));

        let last = blocks - 1;
        file.write_all_at(&[!content(last, 1).0[BLOCK_BYTES - 1]], offset(blocks) - 1).unwrap();
        let error = read_all(&file, blocks).unwrap_err();
        assert_eq!(error, format!("block {last} with number 1 is wrong from word 511 of 512 on"));
    }

    #[test]
    fn adopting_a_disk_while_it_is_written_misses_no_write() {
        const BLOCKS: usize = 512;
        let file = File::from(memfd_create("disk", MFdFlags::empty()).unwrap());
        file.set_len(offset(BLOCKS)).unwrap();
        let disk = DiskWorkload::default();
        disk.adopt_file("disk", &file, BLOCKS).unwrap();
        for _ in 0..20 {
            let (generation, writes) = {
                let mut state = disk.state();
                state.running = true;
                (state.generation, state.writes)
            };
            thread::scope(|scope| {
                scope.spawn(|| work(&disk.state, &file, generation, BLOCKS, 10_000));
                while disk.state().writes == writes {
                    thread::yield_now();
                }
                let adopted = disk.adopt_file("disk", &file, BLOCKS);
                disk.state().running = false;
                adopted.unwrap();
            });
            assert_eq!(disk.state().expected, read_all(&file, BLOCKS).unwrap());
        }
    }

    #[test]
    fn image_from_two_moments_is_detected() {
        let file = File::from(memfd_create("disk", MFdFlags::empty()).unwrap());
        file.set_len(offset(2)).unwrap();
        let mut state = DiskWorkloadState { expected: vec![0; 2], ..DiskWorkloadState::default() };
        assert_eq!(check_image(&file, 2).unwrap(), "OK 0 0");
        step(&mut state, &file, 0, 0);
        let mut old = [0; BLOCK_BYTES];
        file.read_exact_at(&mut old, offset(0)).unwrap();
        [0, 1].into_iter().for_each(|block| step(&mut state, &file, block, 0));
        assert_eq!(check_image(&file, 2).unwrap(), "OK 2 1");
        file.write_all_at(&old, offset(0)).unwrap();
        assert_eq!(check_image(&file, 2).unwrap_err(), "its blocks are from different moments");
    }

    #[test]
    fn p99_covers_the_most_recent_writes() {
        let mut state = DiskWorkloadState::default();
        assert_eq!(percentile_99(&state.latencies_us), 0);
        for ms in 1..=100 {
            record_latency(&mut state, Duration::from_millis(ms));
        }
        assert_eq!(percentile_99(&state.latencies_us), 100_000);
        (0..LATENCY_SAMPLES_MAX).for_each(|_| record_latency(&mut state, Duration::from_micros(7)));
        assert_eq!((percentile_99(&state.latencies_us), state.latencies_us.len()), (7, LATENCY_SAMPLES_MAX));
    }

    #[test]
    fn a_flush_follows_some_writes_or_each() {
        let flushes = |after_each| (0..2 * WRITES_PER_FLUSH).filter(|round| flush_is_due(after_each, *round)).count();
        assert_eq!((flushes(false), flushes(true)), (2, 32));
    }

    #[test]
    fn invalid_device_or_size_is_refused() {
        let work = DiskWorkload::default();
        assert!(work.start("/etc/passwd", 1, 1).unwrap_err().contains("no device"));
        assert!(work.start("/dev/null", 0, 1).unwrap_err().contains("blocks"));
        assert!(work.start("/dev/null", BLOCKS_MAX + 1, 1).is_err());
    }
}
