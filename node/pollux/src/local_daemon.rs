//! Connects the CLI to the daemon's code, for commands that need no running daemon.

use std::{io, path::Path};

use async_trait::async_trait;
use pollux_api::{ApiError, CheckView, ErrorCode};
use pollux_cli::{DaemonCommands, NodeRunArgs};
use pollux_daemon::{self as daemon, RecoverError, RunConfig, RunError, ScrubSettings, UidRange};
use pollux_state_dir::recovery::{RecoveryPlan, RecoveryReport, RejoinReport};
use pollux_wire::fault::error_chain;

use crate::logging;

/// Runs the daemon's code in this process.
pub(crate) struct LocalDaemon;

#[async_trait(?Send)]
impl DaemonCommands for LocalDaemon {
    async fn run(&self, socket: &Path, verb: NodeRunArgs) -> Result<(), ApiError> {
        logging::start(verb.log_format)?;
        daemon::run(config(socket, verb)).await.map_err(|error| run_error(&error))
    }

    async fn check(&self, qemu: &Path, firmware: &Path) -> io::Result<Vec<CheckView>> {
        daemon::check(qemu, firmware).await
    }

    fn check_witness(&self, dir: &Path) -> Vec<CheckView> {
        daemon::check_witness(dir)
    }

    async fn plan_recovery(&self, dir: &Path, lost: Option<&[String]>) -> Result<RecoveryPlan, ApiError> {
        daemon::plan(dir, lost).await.map_err(|error| recovery_error(&error))
    }

    async fn recover(&self, dir: &Path, lost: &[String], operator: &str) -> Result<RecoveryReport, ApiError> {
        daemon::recover(dir, lost, operator).await.map_err(|error| recovery_error(&error))
    }

    async fn join_recovered(&self, dir: &Path, file: &Path) -> Result<RejoinReport, ApiError> {
        daemon::rejoin(dir, file).await.map_err(|error| recovery_error(&error))
    }
}

fn config(socket: &Path, verb: NodeRunArgs) -> RunConfig {
    let (first, last) = verb.guest_users.into_inner();
    RunConfig {
        dir: verb.dir,
        socket: socket.to_owned(),
        qemu: verb.qemu,
        firmware: verb.firmware,
        bulk_bandwidth: verb.bulk_bandwidth,
        metrics: verb.metrics,
        port: verb.web.0.map(|listen| daemon::HttpsSettings {
            web_ui: pollux_web::WEB_UI,
            listen,
            certificate: verb.web_certificate.zip(verb.web_key),
        }),
        users: UidRange { first, count: last - first + 1 },
        ioeventfd: verb.ioeventfd,
        cgroup: verb.cgroup,
        scrub: ScrubSettings { bytes_per_s: verb.scrub_rate, interval: verb.scrub_every },
        stop_guests: verb.stop_guests,
        keep_guests: verb.keep_guests,
        reset_by: verb.reset_by,
    }
}

fn run_error(error: &RunError) -> ApiError {
    let code = match error {
        RunError::NoNode(_) => ErrorCode::NodeNotFound,
        RunError::Refused(_) | RunError::Removed { .. } | RunError::LogEntriesLost { .. } => {
            ErrorCode::FailedPrecondition
        }
        RunError::Dir(_)
        | RunError::Identity(_)
        | RunError::Authority(_)
        | RunError::Bind(_)
        | RunError::Consensus(_)
        | RunError::Bootstrap(_)
        | RunError::LogName(_)
        | RunError::Host(_)
        | RunError::Api(_)
        | RunError::Metrics(_)
        | RunError::Io { .. } => ErrorCode::Internal,
    };
    ApiError::new(code, error_chain(error))
}

fn recovery_error(error: &RecoverError) -> ApiError {
    let code = match error {
        RecoverError::NoNode(_) | RecoverError::NoLog(_) | RecoverError::NoSuchNode { .. } => ErrorCode::NodeNotFound,
        RecoverError::SelfListedAsLost(_) | RecoverError::WrongHost { .. } => ErrorCode::InvalidArgument,
        RecoverError::Dir(_)
        | RecoverError::Alive { .. }
        | RecoverError::NewerLog { .. }
        | RecoverError::SurvivorUnreachable { .. }
        | RecoverError::LogEntriesLost(..)
        | RecoverError::QuorumIntact { .. }
        | RecoverError::Refused(_) => ErrorCode::FailedPrecondition,
        RecoverError::Identity(_) | RecoverError::Authority(_) | RecoverError::Log(_) | RecoverError::Bind(_) => {
            ErrorCode::Internal
        }
    };
    ApiError::new(code, error_chain(error))
}
