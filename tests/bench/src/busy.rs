//! Other work on the hosts: threads that do nothing but keep a processor busy.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

/// Number of threads that keep all processors busy.
pub(crate) fn all() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Does `work` beside so many such threads.
pub(crate) fn beside<T>(threads: usize, work: impl FnOnce() -> T) -> T {
    /// Ends the threads, also after a panic.
    struct Ending<'a>(&'a AtomicBool);
    impl Drop for Ending<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _ending = Ending(&over);
        for _ in 0..threads {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        work()
    })
}
