//! Errors of the API. The kind of an error determines the HTTP status, the handling by other programs and the CLI's
//! exit code.

use serde::{Deserialize, Serialize};

use crate::Subjects;

/// A failed request; the JSON body of every error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// Kind of the failure.
    pub kind: ErrorKind,
    /// Stable reason code.
    #[serde(default)]
    pub code: ErrorCode,
    /// The affected objects; for a missing object, the requested name.
    #[serde(default)]
    pub subjects: Box<Subjects>,
    /// Description: the failure, the affected object, and the cause. Its wording may change.
    pub message: String,
    /// Next step for the user; empty if there is no advice.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub todo: String,
    /// The daemon is busy and has done nothing: the same request can succeed once other work has ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retry_later: bool,
}

/// Declares each code once, under its kind.
macro_rules! error_codes {
    ($($kind:ident { $($code:ident: $doc:tt,)+ })+) => {
        /// The reason for a failure. A code keeps its name and its kind; later versions add codes.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
        #[serde(rename_all = "snake_case")]
        pub enum ErrorCode {
            $($(#[doc = $doc] $code,)+)+
            /// The daemon is older than reason codes, or newer than this program. Use the error's `kind`.
            #[default]
            #[serde(other)]
            Unknown,
        }

        impl ErrorCode {
            const fn kind(self) -> ErrorKind {
                match self {
                    $($(Self::$code)|+ => ErrorKind::$kind,)+
                    Self::Unknown => ErrorKind::Internal,
                }
            }
        }
    };
}

error_codes! {
    Invalid {
        InvalidArgument: "A parameter, or the request as a whole, is invalid.",
        InvalidPath: "A path on a host cannot be used for this purpose.",
        InvalidImage: "A disk image or ISO is unreadable, damaged, unsupported or too large.",
        WrongRepositoryKey: "The key does not open the backup repository.",
        UploadIncomplete: "An upload was interrupted, or does not have the announced size.",
    }
    NotFound {
        VmNotFound: "The VM does not exist.",
        NodeNotFound: "The node does not exist.",
        VolumeNotFound: "The volume does not exist.",
        PoolNotFound: "The pool does not exist.",
        ReplicaNotFound: "The volume has no such replica.",
        SnapshotNotFound: "The VM or volume has no such snapshot.",
        DeviceNotFound: "The VM has no such NIC or ISO.",
        UserNotFound: "The user does not exist.",
        ImageNotFound: "The image does not exist.",
        ChannelNotFound: "The notification channel does not exist.",
        RepositoryNotFound: "The backup repository does not exist in this cluster.",
        BackupNotFound: "The backup, or its disk, does not exist.",
        BackupJobNotFound: "The backup job does not exist.",
        OperationNotFound: "The operation, transfer, verification or backup task is unknown.",
        UploadNotFound: "The upload is unknown, used or expired.",
        RouteNotFound: "The API has no such path.",
        NotFound: "Another object does not exist. Later versions may use a more specific code.",
    }
    Conflict {
        AlreadyExists: "The name, address or file is taken, or the volume is already attached.",
        ConcurrentModification: "The object changed since it was read. Read it again before you retry.",
        OperationInProgress: "Another operation must finish first.",
        OperationFinished: "The operation has already finished.",
        QuotaExceeded: "The VMs and volumes with a tag would exceed its quota.",
        LimitExceeded: "The maximum number of such objects or operations is reached.",
        InsufficientSpace: "A pool, host or backup repository has too little disk space.",
        UpgradeRequired: "A node runs a version that does not support the request.",
        InvalidVmState: "The VM's state or configuration does not allow the request.",
        InvalidNodeState: "The node's state or role does not allow the request.",
        InvalidVolumeState: "The state of the volume or of its replicas does not allow the request.",
        SnapshotIncomplete: "The snapshot is unfinished, or does not cover all volumes of the VM.",
        SnapshotUnsupported: "No reachable pool of the volume supports snapshots.",
        NodeDown: "The request involves a node that is down.",
        NodeDrained: "The node is drained and accepts no VMs.",
        NodeIsWitness: "The node is a witness, which has no VMs or volumes.",
        NodeInUse: "VMs, volumes or the cluster still depend on the node.",
        PoolInUse: "The pool still holds replicas, or its storage belongs to something else.",
        NoEligibleNode: "No node can take the VM or its secondary.",
        MigrationBlocked: "A VM cannot migrate; a dry run lists the blockers.",
        HostIncompatible: "The host lacks something that the request needs.",
        VmUnprotected: "The VM has no secondary that could take over.",
        ProtectionAtRisk: "A protected VM could not survive the loss of a host any more; a header overrides this.",
        InsufficientMemory: "The VMs of a host would have more memory than the host.",
        HotplugFailed: "A device could not be added to or removed from the running VM.",
        StorageFailed: "A pool, replica or snapshot could not be created or accessed.",
        DataLossRisk: "The request would discard data without the required confirmation.",
        NoCaKey: "No node holds the key of the cluster's CA.",
        JoinTokenRejected: "The join token is unknown, used, expired or for another node.",
        FaultRejected: "Fault injection is not allowed, not safe or not possible now.",
        MigrationNotConverging: "The guest dirties memory faster than the migration copies it.",
        MigrationFailed: "A VM migration started and failed for another reason.",
        StorageMigrationFailed: "A storage migration started and failed.",
        DrainFailed: "A drain started and failed.",
        BackupDamaged: "Data in a backup repository is lost or wrong.",
        RestoreTestFailed: "A backup did not pass its restore test.",
        NotificationFailed: "A test message could not be delivered.",
        OperationFailed: "Other work started and failed. Later versions may use a more specific code.",
        Cancelled: "A user cancelled the operation.",
        Interrupted: "The command was interrupted; the request stands.",
        CopiesDiffer: "A verification found differences between replicas, or between primary and secondary.",
        ChaosTestFailed: "The cluster did not survive the injected faults.",
        ChaosTestInconclusive: "The chaos run checked too little for a verdict.",
        FailedPrecondition: "Another precondition is not met. Later versions may use a more specific code.",
    }
    Unavailable {
        NoQuorum: "The node cannot reach a leader with a majority of the voters.",
        DaemonUnreachable: "The client cannot connect to the daemon, or got no response.",
        DaemonNotReady: "A daemon is starting, stopping or catching up with the cluster.",
        NodeUnreachable: "Another node that the request needs does not respond.",
        PoolUnavailable: "A pool is offline or does not respond.",
        RepositoryUnavailable: "A backup repository cannot be reached, denies access or does not respond.",
        TooManyRequests: "The daemon serves too many uploads or consoles.",
        Timeout: "The time limit expired.",
    }
    Unknown {
        OutcomeUnknown: "The change may or may not have happened.",
    }
    Unauthorized {
        Unauthenticated: "The key or session is missing or not accepted.",
        CertificateUntrusted: "The client does not trust the node's TLS certificate.",
    }
    Forbidden {
        PermissionDenied: "The user's role does not allow the request.",
        CrossOriginRequest: "The request comes from another site.",
    }
    Internal {
        Internal: "A bug or a broken host; see the daemon's log.",
    }
}

/// The kinds of failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request is invalid: repeating it will not help.
    Invalid,
    /// The object does not exist.
    NotFound,
    /// The object's state does not allow it, or another user's change came first. Nothing changed.
    Conflict,
    /// No quorum, no leader or no daemon. Nothing changed; try again later.
    Unavailable,
    /// The change may or may not have happened. Check before you repeat it.
    Unknown,
    /// The request has no key or session that the cluster knows. Nothing changed.
    Unauthorized,
    /// The user's role does not allow it, or it comes from another site. Nothing changed.
    Forbidden,
    /// Internal error or a broken host; see the daemon's log.
    #[serde(other)]
    Internal,
}

impl ErrorKind {
    /// The corresponding HTTP status.
    #[must_use]
    pub const fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::Conflict => 409,
            Self::Internal => 500,
            Self::Unavailable => 503,
            Self::Unknown => 504,
        }
    }

    /// Infers the kind from the status of a response without an API error body.
    #[must_use]
    pub const fn from_status(status: u16) -> Self {
        match status {
            401 => Self::Unauthorized,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            409 => Self::Conflict,
            400..=499 => Self::Invalid,
            503 => Self::Unavailable,
            504 => Self::Unknown,
            _ => Self::Internal,
        }
    }
}

impl ApiError {
    /// An error without subjects or advice.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            kind: code.kind(),
            code,
            subjects: Box::default(),
            message: message.into(),
            todo: String::new(),
            retry_later: false,
        }
    }

    /// The request itself is wrong.
    #[must_use]
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
    }

    /// May or may not have happened.
    #[must_use]
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::OutcomeUnknown, message)
    }

    /// A defect or a broken host.
    #[must_use]
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Internal, message)
    }

    /// Sets the advice.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.todo = hint.into();
        self
    }

    /// Marks the refusal of a daemon that is only busy.
    #[must_use]
    pub fn busy(mut self) -> Self {
        self.retry_later = true;
        self
    }

    /// Replaces the subjects.
    #[must_use]
    pub fn about(mut self, subjects: Subjects) -> Self {
        *self.subjects = subjects;
        self
    }

    /// Adds an affected VM.
    #[must_use]
    pub fn vm(mut self, name: impl Into<String>) -> Self {
        add(&mut self.subjects.vms, name.into());
        self
    }

    /// Adds an affected node.
    #[must_use]
    pub fn node(mut self, name: impl Into<String>) -> Self {
        add(&mut self.subjects.nodes, name.into());
        self
    }

    /// Adds an affected volume.
    #[must_use]
    pub fn volume(mut self, name: impl Into<String>) -> Self {
        add(&mut self.subjects.volumes, name.into());
        self
    }

    /// Adds an affected pool, as `NODE:POOL`.
    #[must_use]
    pub fn pool(mut self, name: impl Into<String>) -> Self {
        add(&mut self.subjects.pools, name.into());
        self
    }
}

fn add(names: &mut Vec<String>, name: String) {
    if !names.contains(&name) {
        names.push(name);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_error_carries_its_code_and_subjects() {
        let error = ApiError::new(ErrorCode::VmNotFound, "no").vm("web");
        let subjects = json!({"nodes": [], "vms": ["web"], "volumes": [], "pools": []});
        let expected = json!({"kind": "not_found", "code": "vm_not_found", "subjects": subjects, "message": "no"});
        assert_eq!(json!(error), expected);
    }

    #[test]
    fn an_error_of_another_version_keeps_its_kind() {
        let older = json!({"kind": "conflict", "message": "no"});
        let newer = json!({"kind": "conflict", "code": "rack_full", "subjects": {"racks": ["a"]}, "message": "no"});
        for sent in [older, newer] {
            let error: ApiError = serde_json::from_value(sent).unwrap();
            assert_eq!(error, ApiError { kind: ErrorKind::Conflict, ..ApiError::new(ErrorCode::Unknown, "no") });
        }
    }
}
