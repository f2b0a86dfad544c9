//! Keeps a node down after an injected kill: the daemon writes a marker, and the next one waits.

use std::{path::Path, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_state::chaos::FAULT_MS;
use pollux_state_dir::dir::{self, StateDir, StateDirError};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{lifecycle::unavailable_api::reject_requests_while, nodes::host_info::boot_id};

/// The marker file. A reboot invalidates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RestartDelayMarker {
    boot: String,
    /// Time since that boot, in milliseconds, at which the daemon may come back.
    until_ms: u64,
    /// Human-readable state of the node.
    state: String,
}

impl RestartDelayMarker {
    /// The time that is left. Never more than that of the longest fault, whatever the file says.
    fn remaining(&self, boot: &str, now: Duration) -> Duration {
        let until = Duration::from_millis(self.until_ms);
        let left = if self.boot == boot { until.saturating_sub(now) } else { Duration::ZERO };
        left.min(Duration::from_millis(*FAULT_MS.end()))
    }
}

/// Delays this node's next daemon by `time`.
pub(super) fn write_marker(dir: &StateDir, time: Duration, state: String) -> Result<(), StateDirError> {
    let path = dir.restart_delay_file();
    let boot = boot_id().map_err(|source| dir::io_error(&path, source))?;
    // Rounds up to a full millisecond.
    let until_ms = u64::try_from((since_boot() + time).as_millis() + 1).unwrap_or(u64::MAX);
    dir::write_json(&path, &RestartDelayMarker { boot, until_ms, state })
}

/// Waits for the rest of an injected kill, and reports that to requests on `socket`. Returns false if `stop` comes
/// first; the next daemon then starts immediately, since an operator wants the node back.
pub(crate) async fn delay_startup(dir: &StateDir, stop: &CancellationToken, socket: &Path) -> bool {
    let path = dir.restart_delay_file();
    // A daemon writes this marker just before an injected kill, because systemd would restart it at once.
    if !path.exists() {
        return true;
    }

    let proceed = match dir::read_json::<RestartDelayMarker>(&path) {
        Ok(marker) => {
            // The deadline counts from the host's boot, so a marker from an earlier boot has no time left.
            let left = marker.remaining(&boot_id().unwrap_or_default(), since_boot());
            if left.is_zero() { true } else { wait(&marker.state, left, stop, socket).await }
        }
        Err(error) => {
            tracing::warn!(%error, "ignoring the unreadable marker of an injected kill");
            true
        }
    };

    if let Err(error) = dir::ignore_not_found(std::fs::remove_file(&path)) {
        tracing::warn!(%error, "cannot remove the marker of an injected kill");
    }
    proceed
}

async fn wait(state: &str, left: Duration, stop: &CancellationToken, socket: &Path) -> bool {
    tracing::warn!(?left, "this node stays down after an injected kill");
    let not_ready = ApiError::new(ErrorCode::DaemonNotReady, format!("this node is {state}"))
        .hint("none: it then returns automatically, or immediately after `systemctl restart pollux` here");
    let waiting = stop.run_until_cancelled(tokio::time::sleep(left));
    reject_requests_while(socket, "the injected fault", not_ready, waiting).await.is_some()
}

/// Time since the host booted, with the time for which it was suspended.
fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn startup_waits_and_removes_the_marker() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = StateDir::create(&temporary.path().join("n1")).expect("made");
        let socket = temporary.path().join("api.sock");
        let stop = CancellationToken::new();
        let delay = Duration::from_millis(300);
        let begun = std::time::Instant::now();
        write_marker(&dir, delay, "down on purpose".into()).expect("written");

        assert!(delay_startup(&dir, &stop, &socket).await);
        assert!(begun.elapsed() >= delay && !dir.restart_delay_file().exists());

        write_marker(&dir, Duration::from_secs(60), "down on purpose".into()).expect("written");
        stop.cancel();
        assert!(!delay_startup(&dir, &stop, &socket).await, "it was told to stop");
        assert!(!dir.restart_delay_file().exists());
    }

    #[test]
    fn marker_is_bounded_and_void_after_reboot() {
        let marker = RestartDelayMarker { boot: "a".into(), until_ms: u64::MAX, state: String::new() };
        let longest = Duration::from_millis(*FAULT_MS.end());
        assert_eq!(marker.remaining("a", Duration::ZERO), longest);
        assert_eq!(marker.remaining("b", Duration::ZERO), Duration::ZERO);
    }
}
