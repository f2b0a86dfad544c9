//! The threads of an instrument, and their shared state.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use parking_lot::{Mutex, MutexGuard};

/// State shared by an instrument's threads, with a stop flag.
#[derive(Debug)]
pub(crate) struct SharedProbeState<T> {
    state: Mutex<T>,
    is_stopped: AtomicBool,
}

/// The threads. Dropping this stops them, too.
#[derive(Debug)]
pub(crate) struct ProbeThreads<T> {
    shared: Arc<SharedProbeState<T>>,
    running: Vec<JoinHandle<()>>,
}

impl<T> SharedProbeState<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.state.lock()
    }

    /// True once the threads are to end.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

impl<T> ProbeThreads<T> {
    /// No thread yet.
    pub(crate) fn new(state: T) -> Self {
        let state = SharedProbeState { state: Mutex::new(state), is_stopped: AtomicBool::new(false) };
        Self { shared: Arc::new(state), running: Vec::new() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.shared.lock()
    }

    pub(crate) fn stop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for thread in self.running.drain(..) {
            // A panic was already printed, and what the thread recorded until then still counts.
            let _ = thread.join();
        }
    }
}

impl<T: Send + 'static> ProbeThreads<T> {
    pub(crate) fn spawn(&mut self, work: impl FnOnce(&SharedProbeState<T>) + Send + 'static) {
        let state = Arc::clone(&self.shared);
        self.running.push(thread::spawn(move || work(&state)));
    }
}

impl<T> Drop for ProbeThreads<T> {
    fn drop(&mut self) {
        self.stop();
    }
}
