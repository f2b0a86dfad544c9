//! The absence of a daemon that was killed on purpose: it leaves a note, and the next one waits.

use std::{path::Path, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_home::dir::{self, Dir, DirError};
use pollux_http::server;
use pollux_state::chaos::FAULT_MS;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::facts::boot_id;

/// The note. A reboot voids it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    boot: String,
    /// Time since that boot, in milliseconds, at which the daemon may come back.
    until_ms: u64,
    /// The state of the node, for people.
    state: String,
}

impl Note {
    /// The time that is left. Never more than that of the longest fault, whatever the file says.
    fn left(&self, boot: &str, now: Duration) -> Duration {
        let until = Duration::from_millis(self.until_ms);
        let left = if self.boot == boot { until.saturating_sub(now) } else { Duration::ZERO };
        left.min(Duration::from_millis(*FAULT_MS.end()))
    }
}

/// Has the next daemon of this node stay away for `time`.
pub(super) fn leave_note(dir: &Dir, time: Duration, state: String) -> Result<(), DirError> {
    let path = dir.away();
    let boot = boot_id().map_err(|source| dir::at(&path, source))?;
    // One more, since the rest of a millisecond is cut off.
    let until_ms = u64::try_from((since_boot() + time).as_millis() + 1).unwrap_or(u64::MAX);
    dir::write_json(&path, &Note { boot, until_ms, state })
}

/// Waits for as long as a daemon that was killed on purpose is to stay away. Until then whoever asks on the API's `socket`
/// is told so. False: `stop` came first. The next daemon does not wait then: somebody wants this node back.
pub(crate) async fn stay_away(dir: &Dir, stop: &CancellationToken, socket: &Path) -> bool {
    let path = dir.away();
    if !path.exists() {
        return true;
    }
    let note =
        dir::read_json::<Note>(&path).inspect_err(|error| tracing::warn!(%error, "this node does not stay away"));
    let left = note.as_ref().map_or(Duration::ZERO, |note| note.left(&boot_id().unwrap_or_default(), since_boot()));
    let comes_back = match note {
        Ok(note) if !left.is_zero() => wait(&note.state, left, stop, socket).await,
        Ok(_) | Err(_) => true,
    };
    if let Err(error) = dir::gone(std::fs::remove_file(&path)) {
        tracing::warn!(%error, "the note of a daemon that was killed on purpose cannot be removed");
    }
    comes_back
}

async fn wait(state: &str, left: Duration, stop: &CancellationToken, socket: &Path) -> bool {
    tracing::warn!(?left, "this node was killed on purpose, and stays away");
    let over = CancellationToken::new();
    let why = ApiError::new(ErrorCode::DaemonNotReady, format!("this node is {state}"))
        .todo("none: it then comes back by itself, and at once after `systemctl restart pollux` here");
    let answering = async {
        if let Err(error) = server::refuse(why, socket, over.clone()).await {
            tracing::warn!(%error, "nobody can be told that this node stays away");
        }
    };
    let waiting = async {
        let waited = stop.run_until_cancelled(tokio::time::sleep(left)).await.is_some();
        over.cancel();
        waited
    };
    // The socket is free again for the whole API.
    let ((), waited) = tokio::join!(answering, waiting);
    waited
}

/// Time since the host booted, with the time for which it was suspended.
fn since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_daemon_stays_away_until_its_time_is_over_and_leaves_nothing() {
        let temporary = tempfile::tempdir().expect("a directory");
        let (dir, socket) = (Dir::make(&temporary.path().join("n1")).expect("made"), temporary.path().join("api.sock"));
        let (stop, away) = (CancellationToken::new(), Duration::from_millis(300));
        let begun = std::time::Instant::now();
        leave_note(&dir, away, "down on purpose".into()).expect("written");

        assert!(stay_away(&dir, &stop, &socket).await);
        assert!(begun.elapsed() >= away && !dir.away().exists());

        leave_note(&dir, Duration::from_secs(60), "down on purpose".into()).expect("written");
        stop.cancel();
        assert!(!stay_away(&dir, &stop, &socket).await && !dir.away().exists(), "it was told to end");
    }

    #[test]
    fn a_reboot_voids_the_note_and_no_note_is_for_ever() {
        let note = Note { boot: "a".into(), until_ms: u64::MAX, state: String::new() };
        let longest = Duration::from_millis(*FAULT_MS.end());
        assert_eq!(note.left("a", Duration::ZERO), longest);
        assert_eq!(note.left("b", Duration::ZERO), Duration::ZERO);
    }
}
