//! Feeds systemd's watchdog, which turns a hang of the daemon into a crash that its guests survive (safety rule 37).
//!
//! It is fed while the async runtime makes progress: on its workers, which serve Raft and the guests, and on the main
//! thread, which drives the leader's work. Neither waits for a peer or a quorum. A thread that waits for a disk does not
//! count as hung: it could not be killed, and a rescuer may need the same disk.

use std::{
    fs, io,
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use sd_notify::NotifyState;
use tokio_util::task::AbortOnDropHandle;

/// Number of checks within the watchdog's timeout. A stall must last through nearly all of them to trip it.
const CHECKS_PER_TIMEOUT: u32 = 10;

/// Set by the runtime's threads, and cleared by each check.
#[derive(Default)]
struct RuntimeProgress {
    workers: AtomicBool,
    main_thread: AtomicBool,
}

/// Feeds the watchdog, if there is one, until this future is dropped. Poll it on the main thread.
///
/// # Errors
/// The thread that feeds it cannot be started.
pub(super) async fn feed() -> io::Result<!> {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    watch_runtime(timeout / CHECKS_PER_TIMEOUT, || notify(&[NotifyState::Watchdog])).await
}

/// Calls `feed` on a thread of its own after each `interval` in which the runtime has made progress.
async fn watch_runtime(interval: Duration, feed: impl Fn() + Send + 'static) -> io::Result<!> {
    let progress = Arc::new(RuntimeProgress::default());
    let watched = Arc::downgrade(&progress);
    thread::Builder::new().name("watchdog".to_owned()).spawn(move || feed_while_healthy(&watched, interval, feed))?;

    let on_workers = progress.clone();
    #[expect(clippy::disallowed_methods, reason = "its handle aborts it")]
    let _task = AbortOnDropHandle::new(tokio::spawn(async move { report(&on_workers.workers, interval).await }));
    report(&progress.main_thread, interval).await
}

/// Sets the flag twice between two checks, for ever.
async fn report(has_run: &AtomicBool, interval: Duration) -> ! {
    loop {
        has_run.store(true, Ordering::Relaxed);
        tokio::time::sleep(interval / 2).await;
    }
}

fn feed_while_healthy(progress: &Weak<RuntimeProgress>, interval: Duration, feed: impl Fn()) {
    loop {
        thread::sleep(interval);
        let Some(progress) = progress.upgrade() else { return };
        if is_healthy(&progress) {
            feed();
        }
    }
}

fn is_healthy(progress: &RuntimeProgress) -> bool {
    let workers_ran = progress.workers.swap(false, Ordering::Relaxed);
    let main_thread_ran = progress.main_thread.swap(false, Ordering::Relaxed);
    if !workers_ran {
        // The workers fire the main thread's timers too, so its stall says nothing more.
        let mut threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        return threads.any(|thread| waits_for_disk(&thread.path()));
    }
    // The state of a process is that of its main thread.
    main_thread_ran || waits_for_disk(Path::new("/proc/self"))
}

/// True if the thread with this directory in `/proc` is in uninterruptible sleep.
fn waits_for_disk(thread: &Path) -> bool {
    let status = fs::read_to_string(thread.join("status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:\tD"))
}

/// Runs `pause`, which stops the whole process for `time`, without tripping the watchdog.
pub(crate) fn extended_by<T>(time: Duration, pause: impl FnOnce() -> T) -> T {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return pause() };
    set_timeout(timeout.saturating_add(time));
    let result = pause();
    set_timeout(timeout);
    result
}

/// Sets the watchdog's timeout, and starts it afresh.
fn set_timeout(timeout: Duration) {
    // The library's own variant ends at 71 minutes.
    notify(&[NotifyState::Custom(&format!("WATCHDOG_USEC={}", timeout.as_micros())), NotifyState::Watchdog]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot reach systemd's watchdog");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Receiver};

    use tokio::runtime::Builder;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);
    const PATIENCE: Duration = Duration::from_secs(60);

    /// Blocks the calling thread until the watchdog has gone unfed for two timeouts. False if that never happens.
    fn starves(feeds: &Receiver<()>) -> bool {
        (0..1_000).any(|_| feeds.recv_timeout(INTERVAL * CHECKS_PER_TIMEOUT * 2).is_err())
    }

    #[test]
    fn watchdog_starves_while_the_workers_or_the_main_thread_hang() {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let (feed, feeds) = mpsc::sync_channel(1);
        let wait_until_fed = async |feeds: Receiver<()>| {
            let waiting = tokio::task::spawn_blocking(move || feeds.recv_timeout(PATIENCE).map(|()| feeds));
            waiting.await.unwrap().expect("a runtime that makes progress feeds the watchdog")
        };
        let hang_each = async {
            let feeds = wait_until_fed(feeds).await;
            assert!(starves(&feeds), "the main thread hangs");

            let feeds = wait_until_fed(feeds).await;
            let hung_worker = runtime.spawn(async move { starves(&feeds).then_some(feeds) });
            let feeds = hung_worker.await.unwrap().expect("the only worker hangs");
            wait_until_fed(feeds).await;
        };
        runtime.block_on(async {
            tokio::select! {
                ended = watch_runtime(INTERVAL, move || feed.try_send(()).unwrap_or_default()) => panic!("{ended:?}"),
                () = hang_each => {}
            }
        });
    }
}
