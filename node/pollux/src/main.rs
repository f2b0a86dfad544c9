//! The `pollux` binary, which combines the daemon, its backup workers and the CLI.

mod logging;
mod offline_commands;

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == pollux_daemon::WORKER_ARGUMENT)
        && let Some(memory_bytes) = arguments.next().and_then(|text| text.to_str()?.parse().ok())
    {
        logging::start_for_worker();
        return pollux_daemon::run_worker(memory_bytes);
    }
    pollux_cli::main(&offline_commands::OfflineCommandRunner)
}
