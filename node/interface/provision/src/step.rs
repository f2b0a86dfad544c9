//! The steps of a plan.

use pollux_api::{ApiError, ApplyVm, ErrorCode, SetBackupJob, SettingChange, UserRole};
use serde::{Deserialize, Serialize};

/// The kinds of objects, in the order in which they are created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ResourceKind {
    Image,
    Volume,
    Vm,
    BackupJob,
}

/// The kind of change to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// It is created.
    Create,
    /// It is changed.
    Update,
    /// It is deleted.
    Delete,
}

/// The change of one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub kind: ResourceKind,
    pub name: String,
    /// The kind of change.
    pub action: Action,
    /// The settings that an update changes.
    pub changes: Vec<SettingChange>,
    /// Some of them take effect only at the VM's next start.
    pub restart_required: bool,
    /// The reason why the step is refused, or has failed.
    pub error: Option<ApiError>,
    /// The step was carried out.
    pub done: bool,
    /// The volumes that an update creates for a VM's firmware and TPM.
    #[serde(skip)]
    pub new_volumes: Vec<String>,
    /// The disks that an update takes from a running guest.
    #[serde(skip)]
    pub unplugged_volumes: Vec<String>,
    #[serde(skip)]
    pub(crate) requests: Vec<Request>,
    #[serde(skip)]
    pub(crate) demand: QuotaDemand,
}

/// What a step adds to the usage of its tags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct QuotaDemand {
    pub(crate) tags: Vec<String>,
    pub(crate) vcpus: u64,
    pub(crate) memory_mib: u64,
    pub(crate) storage_bytes: u64,
}

/// One request of an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    Apply(Box<ApplyVm>),
    Attach(String),
    Detach(String),
    Grow { volume: String, size_bytes: u64 },
    SetSerial { volume: String, serial: String },
    Start,
    Stop,
    SetJob(Box<SetBackupJob>),
}

impl ResourceKind {
    /// Its name in sentences.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Image => "image",
            Self::Volume => "volume",
            Self::Vm => "VM",
            Self::BackupJob => "backup job",
        }
    }
}

impl Step {
    pub(crate) fn new(kind: ResourceKind, name: &str, action: Action) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            action,
            changes: Vec::new(),
            restart_required: false,
            error: None,
            done: false,
            new_volumes: Vec::new(),
            unplugged_volumes: Vec::new(),
            requests: Vec::new(),
            demand: QuotaDemand::default(),
        }
    }

    /// Records the change of a setting and returns true, unless the two values are equal.
    pub(crate) fn compare<T: Serialize + PartialEq>(&mut self, setting: &str, from: &T, to: &T) -> bool {
        if from == to {
            return false;
        }
        let json = |value: &T| serde_json::to_string(value).ok();
        self.changes.push(SettingChange { setting: setting.to_owned(), from: json(from), to: json(to) });
        true
    }

    /// Plans to grow a volume, which cannot shrink.
    pub(crate) fn resize(&mut self, setting: &str, volume: &str, from: u64, to: u64) -> Result<(), ApiError> {
        let to = to.next_multiple_of(512);
        if to < from {
            let message = format!("volume {volume} has {from} bytes, and cannot shrink to {to}");
            return Err(ApiError::invalid(message).volume(volume).hint("give its current size, or a larger one"));
        }
        if self.compare(setting, &from, &to) {
            self.requests.push(Request::Grow { volume: volume.to_owned(), size_bytes: to });
            self.demand.storage_bytes = to - from;
        }
        Ok(())
    }

    /// This step with the result of planning it; `None` if it changes nothing.
    pub(crate) fn unless_empty(self, planned: Result<(), ApiError>) -> Option<Self> {
        let is_empty = self.action == Action::Update && self.changes.is_empty() && planned.is_ok();
        if is_empty {
            return None;
        }
        Some(Self { error: planned.err(), ..self })
    }
}

/// Refuses an object that another site has made.
pub(crate) fn check_owner(site: &str, managed_by: &str) -> Result<(), ApiError> {
    if site.is_empty() || managed_by.is_empty() || site == managed_by {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::AlreadyExists, format!("it belongs to the site {managed_by}"))
        .hint("give it another name, or remove it from one of the two"))
}

/// Refuses a user who may neither delete objects nor change backup jobs.
pub(crate) fn check_admin(role: UserRole) -> Result<(), ApiError> {
    if role == UserRole::Admin {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::PermissionDenied, "this needs the role admin").hint("ask an admin"))
}
