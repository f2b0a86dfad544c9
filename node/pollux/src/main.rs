//! The `pollux` binary, which combines the daemon and the CLI.

mod logging;
mod offline_commands;

use std::process::ExitCode;

fn main() -> ExitCode {
    pollux_cli::main(&offline_commands::OfflineCommandRunner)
}
