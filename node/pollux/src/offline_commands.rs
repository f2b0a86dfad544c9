//! Connects the CLI to the daemon's code, for commands that need no running daemon.

use std::{io, path::Path};

use async_trait::async_trait;
use pollux_api::{ApiError, CheckView, ErrorCode};
use pollux_cli::{InProcessDaemonCommands, NodeRunArgs};
use pollux_daemon::{
    self as daemon, ClusterRecoveryError, DaemonRunConfig, DaemonRunError, DropEntryError, EntryDropError,
    QemuUidRange, ScrubSettings, StoppedNodeError, SurvivorLogError,
};
use pollux_state_dir::{
    disaster_recovery_plan::{DisasterRecoveryPlan, DisasterRecoveryReport, SurvivorRejoinReport},
    entry_drop_report::EntryDropReport,
};
use pollux_wire::rpc_error_codes::error_chain;

use crate::logging;

/// Runs the daemon's code in this process.
pub(crate) struct OfflineCommandRunner;

#[async_trait(?Send)]
impl InProcessDaemonCommands for OfflineCommandRunner {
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

    async fn plan_recovery(&self, dir: &Path, lost: Option<&[String]>) -> Result<DisasterRecoveryPlan, ApiError> {
        daemon::plan(dir, lost).await.map_err(|error| recovery_error(&error))
    }

    async fn recover(&self, dir: &Path, lost: &[String], operator: &str) -> Result<DisasterRecoveryReport, ApiError> {
        daemon::recover(dir, lost, operator).await.map_err(|error| recovery_error(&error))
    }

    async fn join_recovered(&self, dir: &Path, file: &Path) -> Result<SurvivorRejoinReport, ApiError> {
        daemon::rejoin(dir, file).await.map_err(|error| recovery_error(&error))
    }

    async fn drop_entry(
        &self,
        dir: &Path,
        index: u64,
        unchecked: &[String],
        operator: Option<&str>,
    ) -> Result<EntryDropReport, ApiError> {
        daemon::drop_entry(dir, index, unchecked, operator).await.map_err(|error| drop_entry_error(&error))
    }
}

fn config(socket: &Path, verb: NodeRunArgs) -> DaemonRunConfig {
    let (first, last) = verb.guest_users.into_inner();
    DaemonRunConfig {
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
        users: QemuUidRange { first, count: last - first + 1 },
        ioeventfd: verb.ioeventfd,
        numa: verb.numa,
        direct_io: verb.direct_io,
        // This path names the running program even after an upgrade has replaced its file.
        backup_worker: daemon::WorkerProgram { path: "/proc/self/exe".into(), memory_bytes: verb.backup_memory },
        cgroup: verb.cgroup,
        scrub: ScrubSettings {
            bytes_per_s: verb.scrub_rate,
            pool_bytes_per_s: verb.scrub_pool_rate.unwrap_or(verb.scrub_rate.saturating_mul(4)),
            interval: verb.scrub_every,
        },
        stop_guests: verb.stop_guests,
        keep_guests: verb.keep_guests,
        reset_by: verb.reset_by,
        wall: daemon::WallClock::default(),
    }
}

fn run_error(error: &DaemonRunError) -> ApiError {
    let code = match error {
        DaemonRunError::NoNode(_) => ErrorCode::NodeNotFound,
        DaemonRunError::Refused(_) | DaemonRunError::Removed { .. } | DaemonRunError::LogEntriesLost { .. } => {
            ErrorCode::FailedPrecondition
        }
        DaemonRunError::Dir(_)
        | DaemonRunError::Identity(_)
        | DaemonRunError::Authority(_)
        | DaemonRunError::Bind(_)
        | DaemonRunError::Consensus(_)
        | DaemonRunError::PoisonFile(_)
        | DaemonRunError::EntryDrop(_)
        | DaemonRunError::Bootstrap(_)
        | DaemonRunError::LogName(_)
        | DaemonRunError::Host(_)
        | DaemonRunError::Api(_)
        | DaemonRunError::Metrics(_)
        | DaemonRunError::Io { .. } => ErrorCode::Internal,
    };
    ApiError::new(code, error_chain(error))
}

fn recovery_error(error: &ClusterRecoveryError) -> ApiError {
    let code = match error {
        ClusterRecoveryError::Node(error) => stopped_node_code(error),
        ClusterRecoveryError::NoSuchNode { .. } => ErrorCode::NodeNotFound,
        ClusterRecoveryError::SelfListedAsLost(_) | ClusterRecoveryError::WrongHost { .. } => {
            ErrorCode::InvalidArgument
        }
        ClusterRecoveryError::Dir(_)
        | ClusterRecoveryError::Replay(SurvivorLogError::Poisonous(_))
        | ClusterRecoveryError::Alive { .. }
        | ClusterRecoveryError::NewerLog { .. }
        | ClusterRecoveryError::SurvivorUnreachable { .. }
        | ClusterRecoveryError::LogEntriesLost(..)
        | ClusterRecoveryError::QuorumIntact { .. }
        | ClusterRecoveryError::Refused(_) => ErrorCode::FailedPrecondition,
        ClusterRecoveryError::Identity(_)
        | ClusterRecoveryError::Authority(_)
        | ClusterRecoveryError::Log(_)
        | ClusterRecoveryError::Replay(SurvivorLogError::Store(_))
        | ClusterRecoveryError::Bind(_) => ErrorCode::Internal,
    };
    ApiError::new(code, error_chain(error))
}

fn drop_entry_error(error: &DropEntryError) -> ApiError {
    let code = match error {
        DropEntryError::Node(error) => stopped_node_code(error),
        DropEntryError::NoSuchNode(_) => ErrorCode::NodeNotFound,
        DropEntryError::NotStuck(_)
        | DropEntryError::WrongIndex { .. }
        | DropEntryError::Drop(
            EntryDropError::Applied { .. } | EntryDropError::Unconfirmed { .. } | EntryDropError::NoVerdict { .. },
        ) => ErrorCode::FailedPrecondition,
        DropEntryError::Log(_)
        | DropEntryError::Bind(_)
        | DropEntryError::NotRecorded(_)
        | DropEntryError::Drop(EntryDropError::Log(_) | EntryDropError::File(_)) => ErrorCode::Internal,
    };
    ApiError::new(code, error_chain(error))
}

fn stopped_node_code(error: &StoppedNodeError) -> ErrorCode {
    match error {
        StoppedNodeError::NoNode(_) | StoppedNodeError::NoLog(_) => ErrorCode::NodeNotFound,
        StoppedNodeError::Dir(_) => ErrorCode::FailedPrecondition,
        StoppedNodeError::Identity(_) | StoppedNodeError::PoisonFile(_) => ErrorCode::Internal,
    }
}
