//! The worker process for this package's tests.

fn main() -> std::process::ExitCode {
    pollux_rbd::run_worker()
}
