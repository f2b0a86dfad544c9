//! Follows the output of `pollux vm migrate`, so that a fault can be injected in a chosen phase.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, sync_channel},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crate::{CliOutput, cli_runner::exit_code};

/// Maximum number of buffered lines before the program blocks.
const LINES_MAX: usize = 1024;

/// The phases of a migration, in order.
pub const PHASES: [&str; 4] = ["preparing", "copying", "switching", "arriving"];

/// A running `pollux vm migrate`. Dropping it kills the command, not the migration.
#[derive(Debug)]
pub struct RunningMigrateCommand {
    command_line: String,
    child: Child,
    lines: Receiver<String>,
    reader: Option<JoinHandle<String>>,
    progress: Vec<String>,
}

impl RunningMigrateCommand {
    pub(crate) fn start(command_line: String, mut command: Command) -> Self {
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("`{command_line}` cannot be started: {error}"));
        let stderr = child.stderr.take().expect("standard error is a pipe");
        let mut stdout = child.stdout.take().expect("standard output is a pipe");
        let (sender, lines) = sync_channel(LINES_MAX);
        let reader = thread::spawn(move || {
            let _ = BufReader::new(stderr).lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
            let mut out = String::new();
            // A read error shows up later as missing output.
            let _ = stdout.read_to_string(&mut out);
            out
        });
        Self { command_line, child, lines, reader: Some(reader), progress: Vec::new() }
    }

    /// Waits for this phase or a later one. Returns `false` if the command exits first, because the phase was too short
    /// to be printed or the migration ended early.
    ///
    /// # Panics
    /// If neither happens within `limit`.
    #[track_caller]
    pub fn wait_for_phase(&mut self, phase: &str, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let wanted = PHASES.iter().position(|known| *known == phase).expect("a known phase");
        loop {
            match self.lines.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    let reached = parse_phase(&line).is_some_and(|reached| reached >= wanted);
                    self.progress.push(line);
                    if reached {
                        return true;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return false,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("`{}` is not {phase} after {} s: {:?}", self.command_line, limit.as_secs(), self.progress);
                }
            }
        }
    }

    /// Waits until the program ends.
    ///
    /// # Panics
    /// If it does not within `limit`.
    #[track_caller]
    pub fn wait(mut self, limit: Duration) -> CliOutput {
        let end = Instant::now() + limit;
        loop {
            match self.lines.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(line) => self.progress.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("`{}` has not ended after {} s: {:?}", self.command_line, limit.as_secs(), self.progress);
                }
            }
        }
        let out = self.reader.take().and_then(|reader| reader.join().ok()).unwrap_or_default();
        let code = exit_code(self.child.wait().expect("a child can be waited for"));
        CliOutput { command_line: self.command_line.clone(), code, out, err: self.progress.join("\n") }
    }
}

impl Drop for RunningMigrateCommand {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Parses the phase from a line such as `web n1 -> n2: copying  round 1  1.0 MiB sent`.
fn parse_phase(line: &str) -> Option<usize> {
    let name = line.split_once(": ")?.1.split_whitespace().next()?;
    PHASES.iter().position(|phase| *phase == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_is_parsed_from_progress_line() {
        assert_eq!(parse_phase("web n1 -> n2: preparing"), Some(0));
        assert_eq!(parse_phase("web n1 -> n2: copying  round 1  1.0 MiB sent"), Some(1));
        assert_eq!(parse_phase("web n1 -> n2: arriving  round 9"), Some(3));
        assert_eq!(parse_phase(r#"{"error":"moving web from n1 to n2 failed: copying"}"#), None);
        assert_eq!(parse_phase(""), None);
    }
}
