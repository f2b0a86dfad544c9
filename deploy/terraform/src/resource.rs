//! The life cycle that all resources share.

use async_trait::async_trait;
use pollux_api::{ApiError, ErrorCode, ErrorKind};
use pollux_http::client::ApiClient;
use pollux_provision::{Action, PlanOptions, Site, execute, plan};
use rmpv::Value;

use crate::attributes::{AttributeSpec, Usage, Values, refreshed, unknown};

/// A kind of object in the cluster.
#[async_trait]
pub(crate) trait Kind: Sync {
    /// Its name in sentences.
    fn noun(&self) -> &'static str;

    fn attributes(&self) -> Vec<AttributeSpec>;

    /// A site with only this object.
    fn site(&self, values: &Values) -> Result<Site, ApiError>;

    /// The attributes that the cluster knows. In `prior`, a computed value is unknown while the object is new.
    async fn read(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<Values, ApiError>;

    async fn destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<(), ApiError>;
}

pub(crate) fn name_of(values: &Values) -> &str {
    values.get("name").and_then(Value::as_str).unwrap_or_default()
}

impl dyn Kind {
    fn names_of(&self, usages: &[Usage]) -> Vec<&'static str> {
        self.attributes().into_iter().filter(|it| usages.contains(&it.2)).map(|it| it.0).collect()
    }

    /// Exactly the attributes of this version. The missing ones are null.
    pub(crate) fn complete(&self, mut values: Values) -> Values {
        self.attributes().into_iter().map(|it| (it.0.to_owned(), values.remove(it.0).unwrap_or(Value::Nil))).collect()
    }

    /// `None`: the object does not exist.
    pub(crate) async fn refresh(&self, client: &ApiClient, mut values: Values) -> Result<Option<Values>, ApiError> {
        let actual = match self.read(client, name_of(&values), &values).await {
            Err(error) if error.kind == ErrorKind::NotFound && error.code != ErrorCode::RouteNotFound => {
                return Ok(None);
            }
            found => found?,
        };
        let computed = self.names_of(&[Usage::Computed]);
        for (name, actual) in actual {
            let prior = values.entry(name.clone()).or_insert(Value::Nil);
            *prior = if computed.contains(&name.as_str()) { actual } else { refreshed(prior, actual) };
        }
        Ok(Some(values))
    }

    /// Marks the values that the change decides, and returns the attributes because of which it replaces the object.
    ///
    /// An imported object adopts the attributes that the cluster does not keep.
    pub(crate) fn plan(&self, prior: Option<&Values>, values: &mut Values, is_imported: bool) -> Vec<&'static str> {
        let mut changing = self.names_of(&[Usage::Computed]);
        let mut replaced_by = Vec::new();
        if let Some(prior) = prior {
            let is_adopted = |name: &str| is_imported && prior.get(name) == Some(&Value::Nil);
            replaced_by = self.names_of(&[Usage::Identity, Usage::AtCreation]);
            replaced_by.retain(|name| prior.get(*name) != values.get(*name) && !is_adopted(name));
            changing.retain(|name| prior != values && !["id", "own_volumes"].contains(name));
        }
        values.extend(changing.into_iter().map(|name| (name.to_owned(), unknown())));
        replaced_by
    }

    /// Creates or changes the object, and fills in the unknown values.
    pub(crate) async fn apply(&self, client: &ApiClient, mut values: Values, is_new: bool) -> Result<Values, ApiError> {
        let (site, name) = (self.site(&values)?, name_of(&values).to_owned());
        let mut steps = plan(client, &site, PlanOptions::default()).await?;
        if is_new && !steps.iter().any(|step| step.action == Action::Create) {
            let error = ApiError::new(ErrorCode::AlreadyExists, format!("{} {name} exists already", self.noun()));
            return Err(error.todo(format!("choose another name, or import it with the ID {name}")));
        }
        if steps.iter().all(|step| step.error.is_none()) {
            execute(client, &site, &mut steps, |_| {}).await;
        }
        steps.into_iter().find_map(|step| step.error).map_or(Ok(()), Err)?;
        for (name, actual) in self.read(client, &name, &values).await? {
            if let Some(value) = values.get_mut(&name).filter(|value| value.is_ext()) {
                *value = actual;
            }
        }
        Ok(values)
    }

    pub(crate) async fn import(&self, client: &ApiClient, name: &str) -> Result<Values, ApiError> {
        Ok(self.complete(self.read(client, name, &Values::new()).await?))
    }
}
