//! The `pollux` binary, which combines the daemon, its backup and RBD workers, its guests' rescuers and the CLI.

mod logging;
mod offline_commands;

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let first = arguments.next().unwrap_or_default();
    if first == pollux_daemon::RESCUER_ARGUMENT {
        return pollux_daemon::run_rescuer(&arguments.collect::<Vec<_>>());
    }
    if first == pollux_daemon::RBD_WORKER_ARGUMENT {
        return pollux_daemon::run_rbd_worker();
    }
    if first == pollux_daemon::WORKER_ARGUMENT
        && let Some(memory_bytes) = arguments.next().and_then(|text| text.to_str()?.parse().ok())
    {
        logging::start_for_worker();
        return pollux_daemon::run_worker(memory_bytes);
    }
    pollux_cli::main(&offline_commands::OfflineCommandRunner)
}
