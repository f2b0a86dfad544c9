//! Keeps the daemon's memory close to what it uses.

use pollux_memory::{HEAP_RELEASE_INTERVAL, limit_free_heap, release_free_heap};

/// Returns freed memory to the kernel at intervals, for ever.
pub(super) async fn run() {
    limit_free_heap();
    loop {
        tokio::time::sleep(HEAP_RELEASE_INTERVAL).await;
        // It fails only at shutdown.
        let _ = tokio::task::spawn_blocking(release_free_heap).await;
    }
}
