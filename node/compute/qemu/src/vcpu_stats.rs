//! The load of a guest's vCPUs, as the host accounts for their threads.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    thread,
    time::{Duration, Instant},
};

/// Length of `/proc/PID/task/TID/stat` that is read, in bytes: the state is near the beginning.
const TEXT_BYTES: usize = 512;

/// Poll interval while waiting for idle vCPUs.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// The vCPUs of a machine. After the machine's end they count as idle.
#[derive(Debug)]
pub struct VcpuStats {
    threads: Vec<VcpuStatFiles>,
}

#[derive(Debug)]
struct VcpuStatFiles {
    /// Tells whether the thread is running.
    stat: File,
    /// Begins with the nanoseconds for which it ran.
    schedstat: File,
}

impl VcpuStats {
    /// The vCPUs of the process `pid`, which `threads` run.
    pub(crate) fn open(pid: i32, threads: &[i32]) -> io::Result<Self> {
        let open = |thread: &i32| {
            let file = |name: &str| File::open(format!("/proc/{pid}/task/{thread}/{name}"));
            Ok(VcpuStatFiles { stat: file("stat")?, schedstat: file("schedstat")? })
        };
        let threads = threads.iter().map(open).collect::<io::Result<_>>()?;
        Ok(Self { threads })
    }

    /// Time for which each vCPU has run.
    #[must_use]
    pub fn cpu_times(&self) -> Vec<Duration> {
        let cpu_time = |thread: &VcpuStatFiles| {
            let text = read(&thread.schedstat)?;
            text.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
        };
        self.threads.iter().map(|thread| cpu_time(thread).unwrap_or_default()).collect()
    }

    /// Blocks until all of them are idle, at most for `limit`.
    pub fn wait_idle(&self, limit: Duration) {
        let began = Instant::now();
        while !self.are_idle() && began.elapsed() < limit {
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn are_idle(&self) -> bool {
        let sleeps = |thread: &VcpuStatFiles| read(&thread.stat).is_none_or(|text| state(&text) != Some('R'));
        self.threads.iter().all(sleeps)
    }
}

/// The mean time for which these threads of process `pid` have been ready to run without running.
pub(crate) fn mean_run_delay(pid: i32, threads: &[i32]) -> Duration {
    let run_delay = |thread: &i32| {
        let text = read(&File::open(format!("/proc/{pid}/task/{thread}/schedstat")).ok()?)?;
        text.split_whitespace().nth(1)?.parse::<u64>().ok()
    };
    let total_ns: u64 = threads.iter().filter_map(run_delay).sum();
    Duration::from_nanos(total_ns.checked_div(threads.len() as u64).unwrap_or(0))
}

fn read(file: &File) -> Option<String> {
    let mut text = [0; TEXT_BYTES];
    let length = file.read_at(&mut text, 0).ok()?;
    Some(String::from_utf8_lossy(&text[..length]).into_owned())
}

/// The state letter. It follows the name, which is in brackets and may itself contain brackets.
fn state(stat: &str) -> Option<char> {
    stat.rsplit_once(") ")?.1.chars().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_parsed_after_any_name() {
        assert_eq!(state("4711 (CPU 0/TCG) R 1 4711 4711 0"), Some('R'));
        assert_eq!(state("4711 (a) S (b) S 1 4711"), Some('S'));
        assert_eq!(state("4711 (cut"), None);
    }

    #[test]
    fn busy_and_idle_threads_are_distinguished() {
        let (asleep, wakes) = std::sync::mpsc::sync_channel::<()>(1);
        let (tid_tx, tid_rx) = std::sync::mpsc::sync_channel(1);
        let waits = thread::spawn(move || {
            tid_tx.send(nix::unistd::gettid().as_raw()).unwrap();
            let _ = wakes.recv();
        });
        let pid = nix::unistd::getpid().as_raw();
        let waiting = VcpuStats::open(pid, &[tid_rx.recv().unwrap()]).unwrap();
        waiting.wait_idle(Duration::MAX);

        let working = VcpuStats::open(pid, &[nix::unistd::gettid().as_raw()]).unwrap();
        assert!(!working.are_idle(), "it is asking");
        let before = working.cpu_times();
        working.wait_idle(Duration::from_millis(1));
        while working.cpu_times()[0] - before[0] < Duration::from_millis(5) {}
        drop(asleep);
        waits.join().unwrap();
        // The kernel keeps a thread briefly after it was joined.
        waiting.wait_idle(Duration::from_secs(10));
        assert!(waiting.are_idle());
    }
}
