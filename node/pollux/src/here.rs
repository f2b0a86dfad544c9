//! The daemon's code for the command line: verbs that need no running daemon.

use std::{io, path::Path};

use async_trait::async_trait;
use pollux_api::{ApiError, CheckView, ErrorCode};
use pollux_cli::{Daemon, Run};
use pollux_daemon::{self as daemon, RecoverError, RunConfig, RunError, ScrubSettings, Users};
use pollux_home::recovery::{RecoveryPlan, RecoveryReport, TakeReport};
use pollux_wire::fault::in_words;

use crate::logging;

/// This program on this host.
pub(crate) struct Here;

#[async_trait(?Send)]
impl Daemon for Here {
    async fn run(&self, socket: &Path, verb: Run) -> Result<(), ApiError> {
        logging::start(verb.log_format)?;
        daemon::run(config(socket, verb)).await.map_err(|error| ended(&error))
    }

    async fn check(&self, qemu: &Path, firmware: &Path) -> io::Result<Vec<CheckView>> {
        daemon::check(qemu, firmware).await
    }

    fn check_witness(&self, dir: &Path) -> Vec<CheckView> {
        daemon::check_witness(dir)
    }

    async fn plan_recovery(&self, dir: &Path, lost: Option<&[String]>) -> Result<RecoveryPlan, ApiError> {
        daemon::plan(dir, lost).await.map_err(|error| not_recovered(&error))
    }

    async fn recover(&self, dir: &Path, lost: &[String], operator: &str) -> Result<RecoveryReport, ApiError> {
        daemon::recover(dir, lost, operator).await.map_err(|error| not_recovered(&error))
    }

    async fn take(&self, dir: &Path, file: &Path) -> Result<TakeReport, ApiError> {
        daemon::take(dir, file).await.map_err(|error| not_recovered(&error))
    }
}

fn config(socket: &Path, verb: Run) -> RunConfig {
    let (first, last) = verb.guest_users.into_inner();
    RunConfig {
        dir: verb.dir,
        socket: socket.to_owned(),
        qemu: verb.qemu,
        firmware: verb.firmware,
        bulk_bandwidth: verb.bulk_bandwidth,
        metrics: verb.metrics,
        port: verb
            .web
            .0
            .map(|listen| daemon::PortSettings { listen, certificate: verb.web_certificate.zip(verb.web_key) }),
        users: Users { first, count: last - first + 1 },
        ioeventfd: verb.ioeventfd,
        cgroup: verb.cgroup,
        scrub: ScrubSettings { bytes_per_s: verb.scrub_rate, every: verb.scrub_every },
        stop_guests: verb.stop_guests,
        keep_guests: verb.keep_guests,
        reset_by: verb.reset_by,
    }
}

fn ended(error: &RunError) -> ApiError {
    let code = match error {
        RunError::NoNode(_) => ErrorCode::NodeNotFound,
        RunError::Refused(_) | RunError::Removed { .. } | RunError::Forgot { .. } => ErrorCode::FailedPrecondition,
        RunError::Dir(_)
        | RunError::Identity(_)
        | RunError::Authority(_)
        | RunError::Bind(_)
        | RunError::Consensus(_)
        | RunError::Found(_)
        | RunError::LogName(_)
        | RunError::Host(_)
        | RunError::Api(_)
        | RunError::Metrics(_)
        | RunError::Io { .. } => ErrorCode::Internal,
    };
    ApiError::new(code, in_words(error))
}

fn not_recovered(error: &RecoverError) -> ApiError {
    let code = match error {
        RecoverError::NoNode(_) | RecoverError::NoLog(_) | RecoverError::NoSuchNode { .. } => ErrorCode::NodeNotFound,
        RecoverError::Itself(_) | RecoverError::NotOurs { .. } => ErrorCode::InvalidArgument,
        RecoverError::Dir(_)
        | RecoverError::Alive { .. }
        | RecoverError::KnowsMore { .. }
        | RecoverError::Unheard { .. }
        | RecoverError::Forgot(..)
        | RecoverError::Needless { .. }
        | RecoverError::Refused(_) => ErrorCode::FailedPrecondition,
        RecoverError::Identity(_) | RecoverError::Authority(_) | RecoverError::Log(_) | RecoverError::Bind(_) => {
            ErrorCode::Internal
        }
    };
    ApiError::new(code, in_words(error))
}
