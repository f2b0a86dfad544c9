//! Keeps one guest's disk and memory busy, and holds it to every block that it flushed.
//!
//! A thread asks the guest each second for the number of each block that is on stable storage; such a number never falls. When another boot of the
//! guest answers, it has to find at least those numbers on the disk; then the work begins anew.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use pollux_probe::guest::Guest;

/// Blocks that a guest writes, checks and flushes, and how often in a second. Each write is flushed on every replica.
const BLOCKS: u32 = 512;
const RATE: u32 = 8;
/// Time between two of these steps.
pub(crate) const STEP_EVERY: Duration = Duration::from_millis(1_000 / RATE as u64);
/// MiB of memory that are rewritten all the time, and how many of them in a second.
const MEMORY_MIB: u32 = 8;
const MEMORY_RATE: u32 = 1;
/// Time between two questions.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Longest wait for an answer; then it is asked for on another connection.
const PATIENCE: Duration = Duration::from_secs(30);

/// The guest's fate since the last look.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// New boots, in order.
    pub boots: Vec<String>,
    /// Defects of its disk or of its boots.
    pub wrong: Vec<String>,
}

#[derive(Debug, Default)]
struct Notes {
    /// All boots that were met, in order. The last one works.
    boots: Vec<String>,
    /// The highest number of each block that the guest said is on stable storage.
    flushed: Vec<u64>,
    findings: Findings,
}

impl Notes {
    /// Said once, however often it is seen.
    fn complain(&mut self, what: String) {
        if !self.findings.wrong.contains(&what) {
            self.findings.wrong.push(what);
        }
    }
}

/// The thread. Dropping this ends it, once it has its next answer or has waited for it in vain.
#[derive(Debug)]
pub struct Workload {
    notes: Arc<Mutex<Notes>>,
    stop: Arc<AtomicBool>,
}

impl Workload {
    /// Starts it for the guest at this address, in the network of the calling thread.
    #[must_use]
    pub fn start(guest: SocketAddr, disk: &'static str) -> Self {
        let workload = Self { notes: Arc::default(), stop: Arc::default() };
        let (notes, stop) = (Arc::clone(&workload.notes), Arc::clone(&workload.stop));
        thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                // A guest that does not answer now is asked again: whether it may be silent is for others to judge.
                let _ = talk(guest, disk, &notes, &stop);
                thread::sleep(ASK_EVERY);
            }
        });
        workload
    }

    /// All boots with which it has worked, in order. It works with the last one.
    #[must_use]
    pub fn boots(&self) -> Vec<String> {
        lock(&self.notes).boots.clone()
    }

    /// The guest's fate since this was asked last.
    #[must_use]
    pub fn take(&self) -> Findings {
        std::mem::take(&mut lock(&self.notes).findings)
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn lock(notes: &Mutex<Notes>) -> MutexGuard<'_, Notes> {
    notes.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One connection, for as long as it lasts.
fn talk(address: SocketAddr, disk: &str, notes: &Mutex<Notes>, stop: &AtomicBool) -> io::Result<()> {
    let mut guest = Guest::connect(address, PATIENCE)?;
    let boot = guest.hello()?.boot;
    let boots = lock(notes).boots.clone();
    if boots.last() != Some(&boot) {
        if boots.contains(&boot) {
            // That is no new boot, and its disk is another's by now.
            lock(notes).complain(format!("its earlier boot {boot} answers again"));
            return Ok(());
        }
        let flushed = lock(notes).flushed.clone();
        let (found, wrong) = begin(&mut guest, disk, &flushed)?;
        let mut notes = lock(notes);
        wrong.into_iter().for_each(|wrong| notes.complain(wrong));
        notes.flushed = found;
        notes.findings.boots.push(boot.clone());
        notes.boots.push(boot);
    }
    while !stop.load(Ordering::Relaxed) {
        let answer = guest.ask("DISKFLUSH each")?;
        let Some(flushed) = numbers(&answer) else {
            lock(notes).complain(format!("it could not flush its disk: {answer}"));
            return Ok(());
        };
        lock(notes).flushed = flushed;
        thread::sleep(ASK_EVERY);
    }
    Ok(())
}

/// The guest looks at its disk, and begins to work. What it found, and what is wrong with that.
fn begin(guest: &mut Guest, disk: &str, flushed: &[u64]) -> io::Result<(Vec<u64>, Option<String>)> {
    let adopted = guest.ask(&format!("DISKADOPT /dev/{disk} {BLOCKS}"))?;
    let answer = if adopted.starts_with("OK ") { guest.ask("DISKFLUSH each")? } else { adopted };
    let (found, wrong) = match numbers(&answer) {
        Some(found) => {
            let wrong = lost(flushed, &found);
            (found, wrong)
        }
        None => (Vec::new(), Some(format!("its disk is damaged after a boot: {answer}"))),
    };
    let work = [
        format!("DISK /dev/{disk} {BLOCKS} {RATE}"),
        format!("FILL {MEMORY_MIB} random"),
        format!("DIRTY {MEMORY_MIB} {MEMORY_RATE}"),
    ];
    for request in work {
        let answer = guest.ask(&request)?;
        if !answer.starts_with("OK ") {
            return Err(io::ErrorKind::InvalidData.into());
        }
    }
    Ok((found, wrong))
}

/// The numbers in `OK 4 7 ...`.
fn numbers(answer: &str) -> Option<Vec<u64>> {
    answer.strip_prefix("OK ")?.split(' ').map(|number| number.parse().ok()).collect()
}

/// The blocks that hold less than what was flushed to them.
fn lost(flushed: &[u64], found: &[u64]) -> Option<String> {
    let holds = |block: usize| found.get(block).copied().unwrap_or_default();
    let lost: Vec<usize> = (0..flushed.len()).filter(|block| holds(*block) < flushed[*block]).collect();
    let first = *lost.first()?;
    let (was, is) = (flushed[first], holds(first));
    Some(format!(
        "{} flushed blocks are lost: number {was} was flushed to block {first}, which holds {is} now",
        lost.len()
    ))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader, Write as _},
        net::TcpListener,
    };

    use super::*;

    /// A guest that answers one connection: its boot, and what is on its disk.
    fn guest(boot: &'static str, disk: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a client");
            let lines = BufReader::new(stream.try_clone().expect("a handle")).lines();
            let mut looks = 0;
            for line in lines.map_while(Result::ok) {
                let answer = match line.as_str() {
                    "HELLO" => format!("boot {boot} counter 0"),
                    "DISKFLUSH each" => format!("OK {disk}"),
                    _ => "OK 1".to_owned(),
                };
                looks += u32::from(line == "DISKFLUSH each");
                if looks > 1 {
                    // The connection ends here.
                    return;
                }
                stream.write_all(format!("{answer}\n").as_bytes()).expect("a client that reads");
            }
        });
        address
    }

    #[test]
    fn a_boot_that_lacks_a_flushed_block_is_told_of_though_others_were_written_since() {
        let notes = Mutex::new(Notes { flushed: vec![5, 5], ..Notes::default() });
        let stop = AtomicBool::new(false);
        assert!(talk(guest("b1", "5 6"), "vda", &notes, &stop).is_err(), "the connection ended");
        assert_eq!(lock(&notes).findings, Findings { boots: vec!["b1".into()], wrong: Vec::new() });

        lock(&notes).flushed = vec![5, 6];
        assert!(talk(guest("b2", "99 5"), "vda", &notes, &stop).is_err(), "the connection ended");
        let findings = lock(&notes).findings.clone();
        assert_eq!(findings.boots, ["b1", "b2"]);
        assert!(
            findings.wrong.len() == 1 && findings.wrong[0].contains("flushed to block 1, which holds 5"),
            "{findings:?}"
        );
    }

    #[test]
    fn an_earlier_boot_is_no_new_one() {
        let notes = Mutex::new(Notes { boots: vec!["b1".into(), "b2".into()], ..Notes::default() });
        assert!(talk(guest("b1", "1"), "vda", &notes, &AtomicBool::new(false)).is_ok());
        let findings = lock(&notes).findings.clone();
        assert!(findings.boots.is_empty() && findings.wrong[0].contains("earlier boot b1"), "{findings:?}");
    }
}
