//! An operator's command while a fault is in force.

use std::{path::Path, process::Command, thread};

use crate::{
    command,
    facts::words,
    interrupt::Interrupt,
    job::Kind,
    outcome::{self, CommandError, Outcome},
};

/// A command that has ended.
#[derive(Debug)]
pub(super) struct Worked {
    /// Its kind.
    pub(super) kind: Kind,
    /// Its words after `pollux`.
    pub(super) command: String,
    /// Its outcome and the reason for that. An error: it did what no command may do.
    pub(super) outcome: Result<(Outcome, String), CommandError>,
}

/// Runs a command for the daemon on `socket` while `meanwhile` goes on. If that fails, nobody waits for the command.
pub(super) fn at_work<T, E>(
    program: &Path,
    socket: &Path,
    (kind, typed): &(Kind, String),
    meanwhile: impl FnOnce() -> Result<T, E>,
) -> (Result<T, E>, Worked) {
    let stop = Interrupt::default();
    thread::scope(|scope| {
        let work = scope.spawn(|| work(program, socket, typed, &stop));
        let other = meanwhile();
        if other.is_err() {
            stop.set();
        }
        let outcome = work.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        (other, Worked { kind: *kind, command: typed.clone(), outcome })
    })
}

fn work(program: &Path, socket: &Path, typed: &str, stop: &Interrupt) -> Result<(Outcome, String), CommandError> {
    let words = words(&typed.split_whitespace().collect::<Vec<_>>());
    let mut pollux = Command::new(program);
    pollux.arg("--socket").arg(socket).args(&words).args(["-o", "json"]);
    outcome::judge(&words, &command::run(&mut pollux, outcome::limit(&words), stop)?)
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, Permissions},
        os::unix::fs::PermissionsExt as _,
        time::{Duration, Instant},
    };

    use super::*;

    /// `sleep` in place of `pollux` knows none of its words, and ends with 1.
    fn worked(program: &str, meanwhile: Result<(), ()>) -> Worked {
        let work = (Kind::Migrate, "vm migrate web --to n2".to_owned());
        let (other, worked) = at_work(Path::new(program), Path::new("/nonexistent/api.sock"), &work, || meanwhile);
        assert_eq!(other, meanwhile);
        worked
    }

    #[test]
    fn a_command_that_breaks_a_promise_is_told() {
        assert!(worked("sleep", Ok(())).outcome.is_err_and(|why| why.to_string().contains("ended with 1")));
        assert!(
            worked("/nonexistent/pollux", Ok(()))
                .outcome
                .is_err_and(|why| why.to_string().contains("cannot be started"))
        );
    }

    #[test]
    fn nobody_waits_for_a_command_once_the_run_ends() {
        let dir = tempfile::tempdir().expect("a directory");
        let program = dir.path().join("pollux");
        fs::write(&program, "#!/bin/sh\nexec sleep 60\n").expect("written");
        fs::set_permissions(&program, Permissions::from_mode(0o700)).expect("its own");
        let began = Instant::now();
        let outcome = worked(&program.to_string_lossy(), Err(())).outcome;
        assert_eq!(outcome.map(|(outcome, _)| outcome).ok(), Some(Outcome::Unknown));
        assert!(began.elapsed() < Duration::from_secs(30));
    }
}
