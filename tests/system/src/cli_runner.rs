//! Runs `pollux` and parses its output.

use std::process::{ExitStatus, Output};

use serde::de::DeserializeOwned;

use crate::cli_json::ParsedCliErrorJson;

/// The documented exit codes that the tests expect.
pub mod exit {
    /// Done.
    pub const OK: i32 = 0;
    /// A bug, or a fault of the host.
    pub const INTERNAL: i32 = 1;
    /// The request itself is wrong.
    pub const USAGE: i32 = 2;
    /// No such node, VM or operation.
    pub const NOT_FOUND: i32 = 3;
    /// The object's state does not allow it.
    pub const CONFLICT: i32 = 4;
    /// The change may or may not have happened.
    pub const UNKNOWN: i32 = 6;
    /// The operation ran and failed.
    pub const FAILED: i32 = 7;
    /// The operation was cancelled.
    pub const CANCELLED: i32 = 8;
    /// Timed out.
    pub const TIMED_OUT: i32 = 9;
    /// Compared, and replicas differ.
    pub const DIFFERS: i32 = 10;
}

/// The result of one run of `pollux`.
#[derive(Clone, Debug)]
pub struct CliOutput {
    /// The command line, for messages.
    pub command_line: String,
    /// The exit code; `-1`: ended by a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl CliOutput {
    pub(crate) fn new(command_line: String, output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { command_line, code: exit_code(output.status), out: text(&output.stdout), err: text(&output.stderr) }
    }

    /// Expects this exit code.
    ///
    /// # Panics
    /// If it is another.
    #[must_use]
    #[track_caller]
    pub fn code(self, expected: i32) -> Self {
        assert_eq!(self.code, expected, "exit code of `{}`:\n{}{}", self.command_line, self.out, self.err);
        self
    }

    /// Expects success and parses the JSON output.
    ///
    /// # Panics
    /// If the command failed or the output does not parse.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        assert_eq!(self.code, exit::OK, "exit code of `{}`:\n{}{}", self.command_line, self.out, self.err);
        self.value()
    }

    /// Reads the JSON, whatever the exit code.
    ///
    /// # Panics
    /// If it is not that.
    #[track_caller]
    pub fn value<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.out).unwrap_or_else(|error| {
            panic!("`{}` printed unexpected JSON ({error}):\n{}{}", self.command_line, self.out, self.err)
        })
    }

    /// Parses the JSON output of a successful command.
    ///
    /// # Errors
    /// The command failed or its output does not parse. The error contains the output.
    pub fn try_json<T: DeserializeOwned>(&self) -> Result<T, String> {
        let describe = || format!("`{}` exited with {}: {}{}", self.command_line, self.code, self.out, self.err);
        if self.code == exit::OK { serde_json::from_str(&self.out).map_err(|_| describe()) } else { Err(describe()) }
    }

    /// Parses the error printed on standard error.
    ///
    /// # Panics
    /// If there is none, or its exit code differs from the process's.
    #[track_caller]
    pub fn error_report(&self) -> ParsedCliErrorJson {
        let found = self.err.lines().rev().find_map(|line| serde_json::from_str::<ParsedCliErrorJson>(line).ok());
        let report = found.unwrap_or_else(|| {
            panic!("`{}` exited with {} but reported no error: {}", self.command_line, self.code, self.err)
        });
        assert_eq!(
            report.exit_code, self.code,
            "`{}` reported one exit code and exited with another",
            self.command_line
        );
        report
    }

    /// Expects this exit code and an error that contains all of `named`.
    ///
    /// # Panics
    /// Otherwise.
    #[track_caller]
    pub fn assert_refused(&self, expected: i32, named: &[&str]) {
        assert_eq!(self.code, expected, "exit code of `{}`:\n{}{}", self.command_line, self.out, self.err);
        let report = self.error_report();
        for name in named {
            assert!(report.error.contains(name), "`{}` does not name {name:?}: {report:?}", self.command_line);
        }
    }
}

pub(crate) fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or(-1)
}
