//! The `pollux` binary, which combines the daemon and the CLI.

mod local_daemon;
mod logging;

use std::process::ExitCode;

fn main() -> ExitCode {
    pollux_cli::main(&local_daemon::LocalDaemon)
}
