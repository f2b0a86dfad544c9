//! Returns the daemon's own free memory to the kernel.
//!
//! glibc's allocator has an arena for each thread, and shrinks one only from its end. A migration leaves tens of MiB of
//! freed buffers below small, long-lived objects, and in time it does so in every arena.

use std::time::Duration;

/// Interval at which the daemon calls [`release_free_heap`]. The pages that it releases are faulted in again no
/// more often than this.
pub const HEAP_RELEASE_INTERVAL: Duration = Duration::from_secs(10);

/// Has each arena shrink as soon as 2 MiB are free at its end, where [`release_free_heap`] does not reach. By default
/// that takes up to 64 MiB, and there are eight arenas for each core.
pub fn limit_free_heap() {
    // The second is what glibc arrives at by itself. Lower, each large buffer would be mapped and faulted in anew.
    crate::sys::set_heap_thresholds(2 << 20, 32 << 20);
}

/// Releases the whole pages within freed allocations. It blocks, so call it outside the async runtime.
pub fn release_free_heap() {
    crate::sys::trim_heap();
}

#[cfg(test)]
mod tests {
    use std::{fs, hint::black_box, thread};

    use super::*;

    fn anonymous_mib() -> u64 {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
        kib.unwrap().parse::<u64>().unwrap() >> 10
    }

    #[test]
    fn freed_buffers_between_live_objects_are_released() {
        // 128 MiB in buffers that are too small for mappings of their own. One in 32 stays.
        let mut buffers: Vec<Vec<u8>> = (0..2048).map(|_| black_box(vec![1; 64 << 10])).collect();
        let in_use = anonymous_mib();
        buffers = buffers.into_iter().step_by(32).collect();
        assert!(anonymous_mib() + 32 > in_use, "the control: freeing them releases little");

        release_free_heap();

        assert!(anonymous_mib() + 96 < in_use);
        drop(black_box(buffers));
    }

    #[test]
    fn freed_buffers_at_the_end_of_an_arena_are_released() {
        // The first buffer raises the thresholds, so the second comes from the thread's arena.
        let use_buffers = || [30, 24].into_iter().for_each(|mib| drop(black_box(vec![1_u8; mib << 20])));
        let at_start = anonymous_mib();
        thread::spawn(use_buffers).join().unwrap();
        release_free_heap();
        assert!(anonymous_mib() > at_start + 20, "the control: the arena keeps them");

        limit_free_heap();
        thread::spawn(use_buffers).join().unwrap();

        assert!(anonymous_mib() < at_start + 4);
    }
}
