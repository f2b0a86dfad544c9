//! Checks that a machine can be a witness: its disk must be durable, and flush fast enough for Raft.

use std::{io, path::Path};

use pollux_api::{CheckState, CheckView};
use pollux_raft::RaftTiming;

use super::flush_latency::{DiskProbe, probe_disk};

/// Checks this machine for a witness whose state directory is `dir`. Writes a few pages beside it and removes them.
#[must_use]
pub fn check(dir: &Path) -> Vec<CheckView> {
    // The directory itself may not exist yet.
    let existing = dir.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("/"));
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let kernel = CheckView::new("kernel", CheckState::Ok, format!("Linux {kernel}"), "");
    vec![kernel, disk_check(&existing.display().to_string(), probe_disk(existing))]
}

/// Judges a witness's disk. `Missing` rules the machine out, and `Optional` is a warning.
fn disk_check(dir: &str, found: io::Result<DiskProbe>) -> CheckView {
    // A healthy node answers within that.
    let limit = RaftTiming::DEFAULT.heartbeat;
    let disk = match found {
        Ok(disk) => disk,
        Err(error) => {
            let hint = "run this as root, or give another state directory with --dir";
            return CheckView::new("disk", CheckState::Missing, format!("{dir} cannot be written: {error}"), hint);
        }
    };

    if disk.in_memory {
        let found = format!("{dir} is in memory: the witness would lose its votes on power failure");
        return CheckView::new("disk", CheckState::Missing, found, "put the state directory on a disk");
    }

    let took = format!("a flush in {dir} takes {:.1} ms", disk.flush.as_secs_f64() * 1e3);
    if disk.flush >= limit {
        let found = format!("{took}, and a node must respond within {} ms", limit.as_millis());
        let hint = "use a faster disk; memory cards and USB sticks are often too slow";
        return CheckView::new("disk", CheckState::Missing, found, hint);
    }
    // Usable, but slow: while a host is down, a commit needs the witness's flush for its majority.
    if disk.flush >= limit / 4 {
        let found = format!("{took}: changes take as long while a host is down");
        return CheckView::new("disk", CheckState::Optional, found, "an SSD is faster");
    }
    CheckView::new("disk", CheckState::Ok, took, "")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn volatile_or_slow_disk_is_rejected() {
        let state =
            |in_memory, ms| disk_check("/var/lib", Ok(DiskProbe { in_memory, flush: Duration::from_millis(ms) })).state;
        assert_eq!(state(false, 1), CheckState::Ok);
        assert_eq!(state(false, 40), CheckState::Optional);
        assert_eq!(state(false, 130), CheckState::Missing);
        assert_eq!(state(true, 0), CheckState::Missing);
        let refused = disk_check("/var/lib", Err(io::ErrorKind::PermissionDenied.into()));
        assert!(refused.state == CheckState::Missing && refused.todo.contains("root"), "{refused:?}");
    }

    #[test]
    fn missing_directory_is_probed_at_its_ancestor() {
        let temp = tempfile::tempdir().unwrap();
        let found = check(&temp.path().join("not/yet"));
        assert!(found.iter().any(|view| view.found.contains(temp.path().to_str().unwrap())), "{found:?}");
        assert_eq!(temp.path().read_dir().unwrap().count(), 0);
    }
}
