//! The life cycle that all resources share.

use std::time::Duration;

use async_trait::async_trait;
use pollux_api::{ApiError, ErrorCode, ErrorKind};
use pollux_http::client::ApiClient;
use pollux_provision::{Action, PlanOptions, Replaced, Site, Step, execute, found, plan};
use rmpv::Value;
use tokio::time::{Instant, sleep};

use crate::attributes::{AttributeSpec, Usage, Values, has_unknown, is_empty, refreshed, unknown};

/// Time for another resource to detach a volume, and the interval between looks.
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);
const DETACH_INTERVAL: Duration = Duration::from_millis(500);

/// The attribute that lets a change of another one replace an object with data.
pub(crate) const ALLOW_REPLACE: &str = "allow_replace";

/// A kind of object in the cluster.
#[async_trait]
pub(crate) trait Kind: Sync {
    /// Its name in sentences.
    fn noun(&self) -> &'static str;

    fn attributes(&self) -> Vec<AttributeSpec>;

    /// A site with only this object.
    fn site(&self, values: &Values) -> Result<Site, ApiError>;

    /// The attributes that the cluster knows. `prior` is empty for an import, and lacks computed values while the
    /// object is new.
    async fn read(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<Values, ApiError>;

    /// True if the cluster reports `actual` for an attribute that was set to `written`.
    fn is_other_spelling(&self, _attribute: &str, _written: &Value, _actual: &Value) -> bool {
        false
    }

    /// Marks the computed values that an update changes. The others must stay known: an unknown value replaces every
    /// VM whose user data uses it.
    fn mark_changing(&self, _prior: &Values, _planned: &mut Values) {}

    /// Adds the results of an update to the values with which the object is read afterwards.
    fn record_update(&self, _steps: &[Step], _values: &mut Values) {}

    /// Completes a new object that replaces one of the same name.
    async fn after_create(&self, _client: &ApiClient, _name: &str) -> Result<(), ApiError> {
        Ok(())
    }

    /// Checks that the object can be destroyed, and returns what would be gone.
    async fn check_destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<Replaced, ApiError>;

    async fn destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<(), ApiError>;
}

/// A change that has failed.
pub(crate) struct ApplyFailure {
    pub(crate) error: ApiError,
    /// The state of a new object that exists all the same. Terraform replaces it in its next run.
    pub(crate) created: Option<Values>,
}

impl From<ApiError> for ApplyFailure {
    fn from(error: ApiError) -> Self {
        Self { error, created: None }
    }
}

pub(crate) fn name_of(values: &Values) -> &str {
    values.get("name").and_then(Value::as_str).unwrap_or_default()
}

impl dyn Kind {
    pub(crate) fn names_of(&self, usages: &[Usage]) -> Vec<&'static str> {
        let mut names = Vec::new();
        for AttributeSpec(name, _, usage, _) in self.attributes() {
            if usages.contains(&usage) {
                names.push(name);
            }
        }
        names
    }

    /// Exactly the attributes of this version. The missing ones are null.
    pub(crate) fn complete(&self, mut values: Values) -> Values {
        let mut complete = Values::new();
        for AttributeSpec(name, value_type, ..) in self.attributes() {
            let mut value = values.remove(name).unwrap_or(Value::Nil);
            value_type.add_missing_fields(&mut value);
            complete.insert(name.to_owned(), value);
        }
        complete
    }

    /// The object as it is now; `None` if it does not exist.
    pub(crate) async fn refresh(&self, client: &ApiClient, prior: Values) -> Result<Option<Values>, ApiError> {
        let Some(actual) = found(self.read(client, name_of(&prior), &prior).await)? else { return Ok(None) };

        let computed = self.names_of(&[Usage::Computed]);
        let mut as_written = prior;
        let mut drift = Values::new();
        for (name, actual) in actual {
            let written = as_written.entry(name.clone()).or_insert(Value::Nil);
            if computed.contains(&name.as_str()) {
                *written = actual;
                continue;
            }
            let actual = refreshed(written, actual);
            if actual != *written {
                drift.insert(name, actual);
            }
        }
        if drift.is_empty() {
            return Ok(Some(as_written));
        }

        // The cluster spells many values in its own way. They have drifted only if applying them would change
        // something.
        let dry_run = match self.steps(client, &as_written).await {
            Ok(steps) if steps.is_empty() => return Ok(Some(as_written)),
            Ok(steps) => first_error(&steps),
            Err(error) => Err(error),
        };
        // A viewer cannot ask the cluster, so only the spellings that are known here are recognized.
        if dry_run.is_err_and(|error| error.kind == ErrorKind::Forbidden) {
            drift.retain(|name, actual| !self.is_other_spelling(name, &as_written[name], actual));
        }
        as_written.extend(drift);
        Ok(Some(as_written))
    }

    async fn steps(&self, client: &ApiClient, values: &Values) -> Result<Vec<Step>, ApiError> {
        Box::pin(plan(client, &self.site(values)?, PlanOptions::default())).await
    }

    /// Marks the values that the change decides, and returns the attributes because of which it replaces the object.
    ///
    /// An imported object adopts the attributes that the cluster does not keep.
    pub(crate) fn plan(&self, prior: Option<&Values>, values: &mut Values, is_imported: bool) -> Vec<&'static str> {
        let Some(prior) = prior else {
            values.extend(self.names_of(&[Usage::Computed]).into_iter().map(|name| (name.to_owned(), unknown())));
            values.insert("id".to_owned(), values.get("name").cloned().unwrap_or_else(unknown));
            return Vec::new();
        };

        let replaces = |name: &&str| {
            let old = prior.get(*name).unwrap_or(&Value::Nil);
            let new = values.get(*name).unwrap_or(&Value::Nil);
            let is_adopted = is_imported && old.is_nil();
            let is_same = old == new || (is_empty(old) && is_empty(new));
            !is_same && !is_adopted
        };
        let replaced_by = self.names_of(&[Usage::Identity, Usage::AtCreation]).into_iter().filter(replaces).collect();
        if prior != values {
            self.mark_changing(prior, values);
        }
        replaced_by
    }

    /// Refuses to replace an object with data because of these attributes, unless its configuration allows that.
    pub(crate) fn check_replaceable(&self, planned: &Values, changed: &[&str]) -> Result<(), ApiError> {
        let has_data = self.names_of(&[Usage::Optional]).contains(&ALLOW_REPLACE);
        if changed.is_empty() || !has_data || planned.get(ALLOW_REPLACE).and_then(Value::as_bool) == Some(true) {
            return Ok(());
        }
        let message =
            format!("a change of {} would replace this {}, and destroy its data", changed.join(" and "), self.noun());
        Err(ApiError::new(ErrorCode::DataLossRisk, message).hint(
            "undo the change, or set `allow_replace = true`. To rename it, use `pollux vm rename` or `volume rename`, \
             remove it from the state, and import it",
        ))
    }

    /// Creates the object, and fills in the unknown values.
    pub(crate) async fn create(&self, client: &ApiClient, planned: Values) -> Result<Values, ApplyFailure> {
        let name = name_of(&planned).to_owned();
        let mut steps = self.steps(client, &planned).await?;
        if !steps.iter().any(|step| step.action == Action::Create) {
            return Err(self.already_exists(&name).into());
        }
        first_error(&steps)?;

        let mut executed = self.execute(client, &planned, &mut steps).await;
        if executed.is_ok() {
            executed = self.after_create(client, &name).await;
        }

        // Even a failed creation may have left the object behind.
        let mut actual = self.read(client, &name, &planned).await;
        if let (Ok(()), Ok(created)) = (&executed, &actual) {
            // A request cannot remove a template's NICs, nor turn its settings off on a daemon up to 0.4.0. If this
            // fails, the next plan shows them.
            let values = filled_in(planned.clone(), created);
            if let Ok(mut rest) = self.steps(client, &values).await
                && !rest.is_empty()
                && self.execute(client, &values, &mut rest).await.is_ok()
            {
                actual = self.read(client, &name, &values).await;
            }
        }

        match (executed, actual) {
            (Ok(()), Ok(actual)) => Ok(filled_in(planned, &actual)),
            (Ok(()), Err(error)) => Err(ApplyFailure { error, created: Some(filled_in(planned, &Values::new())) }),
            // An object that existed already is somebody else's, and must not enter the state.
            (Err(error), Ok(actual)) if error.code != ErrorCode::AlreadyExists => {
                Err(ApplyFailure { error, created: Some(filled_in(planned, &actual)) })
            }
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Changes the object, and fills in the unknown values.
    pub(crate) async fn update(&self, client: &ApiClient, prior: &Values, planned: Values) -> Result<Values, ApiError> {
        let mut known = filled_in(planned.clone(), prior);
        let mut steps = self.steps(client, &known).await?;

        // Terraform does not order the updates of two VMs between which a volume moves.
        let awaits_detach =
            |steps: &[Step]| first_error(steps).is_err_and(|error| error.code == ErrorCode::InvalidVolumeState);
        let deadline = Instant::now() + DETACH_TIMEOUT;
        while awaits_detach(&steps) && Instant::now() < deadline {
            sleep(DETACH_INTERVAL).await;
            steps = self.steps(client, &known).await?;
        }

        self.execute(client, &known, &mut steps).await?;
        self.record_update(&steps, &mut known);
        let actual = self.read(client, name_of(&known), &known).await?;
        Ok(filled_in(planned, &actual))
    }

    async fn execute(&self, client: &ApiClient, values: &Values, steps: &mut [Step]) -> Result<(), ApiError> {
        first_error(steps)?;
        Box::pin(execute(client, &self.site(values)?, steps, |_| {})).await;
        first_error(steps)
    }

    pub(crate) fn already_exists(&self, name: &str) -> ApiError {
        ApiError::new(ErrorCode::AlreadyExists, format!("{} {name} exists already", self.noun()))
            .hint(format!("choose another name, or import it with the ID {name}"))
    }

    pub(crate) async fn import(&self, client: &ApiClient, name: &str) -> Result<Values, ApiError> {
        Ok(self.complete(self.read(client, name, &Values::new()).await?))
    }
}

fn first_error(steps: &[Step]) -> Result<(), ApiError> {
    steps.iter().find_map(|step| step.error.clone()).map_or(Ok(()), Err)
}

/// Replaces the unknown values by those of `source`, or by null.
pub(crate) fn filled_in(mut values: Values, source: &Values) -> Values {
    for (name, value) in values.iter_mut().filter(|(_, value)| has_unknown(value)) {
        *value = source.get(name).cloned().unwrap_or(Value::Nil);
    }
    values
}
