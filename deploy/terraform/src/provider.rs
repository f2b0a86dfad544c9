//! Answers Terraform's calls.

use std::{env, fs, sync::OnceLock};

use anyhow::{Context as _, Result};
use pollux_api::{ApiError, ErrorKind, UserRole};
use pollux_http::{DEFAULT_SOCKET, client::ApiClient};
use pollux_provision::{
    connection::{connect, default_key_file},
    rights,
};
use prost::Message as _;
use serde::Deserialize;

use crate::{
    attributes::{AttributeSpec, Type, Usage, Values, decode, encode, parse, schema},
    image::Image,
    messages::{
        ApplyResponse, AttributePath, ChangeRequest, ConfigureRequest, ConfigureResponse, Diagnostic, ImportRequest,
        ImportResponse, PathStep, PlanResponse, ReadRequest, SEVERITY_ERROR, SEVERITY_WARNING, SchemaResponse,
        ServerCapabilities, StateResponse, UpgradeRequest,
    },
    plan_check::{Objection, PlanChecker},
    resource::{ApplyFailure, Kind, name_of},
    vm::Vm,
    volume::Volume,
};

const RESOURCES: [(&str, &dyn Kind); 3] = [("pollux_vm", &Vm), ("pollux_volume", &Volume), ("pollux_image", &Image)];
/// The private state of a resource from its import until its first update.
const IMPORTED: &[u8] = b"imported";

/// A remote procedure.
#[derive(Clone, Copy)]
pub(crate) enum Call {
    Schema,
    Configure,
    Upgrade,
    Read,
    Plan,
    Apply,
    Import,
    /// One that succeeds with an empty response.
    Acknowledge,
}

impl Call {
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        Some(match path.trim_start_matches("/tfplugin6.Provider/") {
            "GetProviderSchema" => Self::Schema,
            "ConfigureProvider" => Self::Configure,
            "UpgradeResourceState" => Self::Upgrade,
            "ReadResource" => Self::Read,
            "PlanResourceChange" => Self::Plan,
            "ApplyResourceChange" => Self::Apply,
            "ImportResourceState" => Self::Import,
            "ValidateProviderConfig" | "ValidateResourceConfig" | "GetFunctions" | "StopProvider" => Self::Acknowledge,
            "/plugin.GRPCController/Shutdown" => Self::Acknowledge,
            _ => return None,
        })
    }
}

#[derive(Default)]
pub(crate) struct Provider {
    client: OnceLock<ApiClient>,
    checker: PlanChecker,
}

#[derive(Deserialize)]
struct Config {
    cluster: Option<Vec<String>>,
    key: Option<String>,
}

impl Provider {
    /// The encoded response. The cluster's errors are part of it: an `Err` is a violation of the protocol.
    pub(crate) async fn handle(&self, call: Call, request: &[u8]) -> Result<Vec<u8>> {
        Ok(match call {
            Call::Schema => schemas().encode_to_vec(),
            Call::Configure => self.configure(ConfigureRequest::decode(request)?).await?.encode_to_vec(),
            Call::Upgrade => upgrade(UpgradeRequest::decode(request)?)?.encode_to_vec(),
            Call::Read => self.read(ReadRequest::decode(request)?).await?.encode_to_vec(),
            Call::Plan => self.plan(ChangeRequest::decode(request)?).await?.encode_to_vec(),
            Call::Apply => self.apply(ChangeRequest::decode(request)?).await?.encode_to_vec(),
            Call::Import => self.import(ImportRequest::decode(request)?).await?.encode_to_vec(),
            Call::Acknowledge => Vec::new(),
        })
    }

    fn client(&self) -> Result<&ApiClient> {
        self.client.get().context("the provider is not configured")
    }

    async fn configure(&self, request: ConfigureRequest) -> Result<ConfigureResponse> {
        let config = decode(request.config)?.unwrap_or_default();
        let mut diagnostics = Vec::new();
        let warn =
            |summary| diagnostics.push(Diagnostic { severity: SEVERITY_WARNING, summary, detail: String::new() });
        match new_client(parse(&config)?, warn).await {
            Ok(client) => drop(self.client.set(client)),
            Err(error) => diagnostics.extend(report(error)),
        }
        Ok(ConfigureResponse { diagnostics })
    }

    async fn read(&self, ReadRequest { type_name, state, private }: ReadRequest) -> Result<StateResponse> {
        let prior = decode(state)?.unwrap_or_default();
        let kind = kind(&type_name)?;
        let (state, diagnostics) = match kind.refresh(self.client()?, prior.clone()).await {
            Ok(actual) => (actual, Vec::new()),
            // An empty state would tell Terraform that the object is gone.
            Err(error) => (Some(prior), report(error)),
        };
        if let Some(state) = &state {
            self.checker.remember(kind, name_of(state), state);
        }
        Ok(StateResponse { state: encode(state)?, diagnostics, private })
    }

    async fn plan(&self, request: ChangeRequest) -> Result<PlanResponse> {
        let kind = kind(&request.type_name)?;
        let client = self.client()?;
        let prior = decode(request.prior)?;
        let mut planned = decode(request.wanted)?;
        let is_imported = request.private == IMPORTED;
        let replaced_by = match &mut planned {
            Some(planned) => kind.plan(prior.as_ref(), planned, is_imported),
            None => Vec::new(),
        };

        let is_replacement = !replaced_by.is_empty();
        let checked = self.check_change(client, kind, prior.as_ref(), planned.as_ref(), is_replacement).await;
        let mut diagnostics = match checked {
            Ok(()) => Vec::new(),
            Err(objection) => report_objection(client, objection).await,
        };
        if let Some(Err(error)) = planned.as_ref().map(|planned| kind.check_replaceable(planned, &replaced_by)) {
            diagnostics.extend(report(error));
        }

        let path = |name: &str| AttributePath { steps: vec![PathStep { attribute_name: name.into() }] };
        let requires_replace = replaced_by.into_iter().map(path).collect();
        Ok(PlanResponse { planned: encode(planned)?, requires_replace, private: request.private, diagnostics })
    }

    /// Asks whether an object could go from `prior` to `planned`. `None` means that it does not exist.
    async fn check_change(
        &self,
        client: &ApiClient,
        kind: &'static dyn Kind,
        prior: Option<&Values>,
        planned: Option<&Values>,
        is_replacement: bool,
    ) -> Result<(), Objection> {
        match (prior, planned) {
            (Some(prior), Some(planned)) if is_replacement => {
                // Terraform goes on to plan the new object, but drops the warnings about that.
                self.checker.remember(kind, name_of(planned), prior);
                Box::pin(self.checker.check_create(client, kind, planned)).await
            }
            (Some(prior), Some(planned)) if prior != planned => {
                Box::pin(self.checker.check_update(client, kind, prior, planned)).await
            }
            (None, Some(planned)) => Box::pin(self.checker.check_create(client, kind, planned)).await,
            (Some(prior), None) => self.checker.check_destroy(client, kind, prior).await,
            (Some(_), Some(_)) | (None, None) => Ok(()),
        }
    }

    async fn apply(&self, request: ChangeRequest) -> Result<ApplyResponse> {
        let kind = kind(&request.type_name)?;
        let client = self.client()?;
        let prior = decode(request.prior)?;
        let result = match (&prior, decode(request.wanted)?) {
            (None, Some(planned)) => Box::pin(kind.create(client, planned)).await.map(Some),
            (Some(prior), Some(planned)) => {
                Box::pin(kind.update(client, prior, planned)).await.map(Some).map_err(Into::into)
            }
            (Some(prior), None) => kind.destroy(client, name_of(prior), prior).await.map(|()| None).map_err(Into::into),
            (None, None) => Ok(None),
        };

        Ok(match result {
            Ok(state) => ApplyResponse { state: encode(state)?, ..ApplyResponse::default() },
            Err(ApplyFailure { error, created }) => ApplyResponse {
                state: encode(created.or(prior))?,
                private: request.private,
                diagnostics: report(error),
            },
        })
    }

    async fn import(&self, ImportRequest { type_name, id }: ImportRequest) -> Result<ImportResponse> {
        Ok(match kind(&type_name)?.import(self.client()?, &id).await {
            Ok(values) => {
                let resource = ReadRequest { type_name, state: encode(Some(values))?, private: IMPORTED.into() };
                ImportResponse { resource: Some(resource), diagnostics: Vec::new() }
            }
            Err(error) => ImportResponse { resource: None, diagnostics: report(error) },
        })
    }
}

fn kind(type_name: &str) -> Result<&'static dyn Kind> {
    let found = RESOURCES.into_iter().find(|(name, _)| *name == type_name);
    let (_, kind) = found.with_context(|| format!("there is no resource type {type_name}"))?;
    Ok(kind)
}

fn report(error: ApiError) -> Vec<Diagnostic> {
    vec![Diagnostic { severity: SEVERITY_ERROR, summary: error.message, detail: error.todo }]
}

async fn report_objection(client: &ApiClient, objection: Objection) -> Vec<Diagnostic> {
    let error = match objection {
        Objection::Warning(error) => error,
        // A viewer may not even ask for a dry run, but should still get a plan.
        Objection::Error(error) if error.kind == ErrorKind::Forbidden && is_viewer(client).await => error,
        Objection::Error(error) => return report(error),
    };
    let summary = format!("this change may fail: {}", error.message);
    vec![Diagnostic { severity: SEVERITY_WARNING, summary, detail: error.todo }]
}

async fn is_viewer(client: &ApiClient) -> bool {
    rights(client).await.is_ok_and(|(role, _)| role == UserRole::Viewer)
}

fn schemas() -> SchemaResponse {
    let cluster = "Addresses of some nodes. By default POLLUX_CLUSTER, or else the local socket.";
    let key = "A key from `pollux user add`. By default POLLUX_KEY, or else ~/.config/pollux/key.";
    let attributes = vec![
        AttributeSpec("cluster", Type::TextList, Usage::Optional, cluster),
        AttributeSpec("key", Type::Text, Usage::Optional, key),
    ];
    let resources = RESOURCES.map(|(name, kind)| (name.to_owned(), schema(kind.noun(), kind.attributes())));
    SchemaResponse {
        provider: Some(schema("A Pollux cluster", attributes)),
        resources: resources.into(),
        capabilities: Some(ServerCapabilities { plan_destroy: true }),
    }
}

fn upgrade(request: UpgradeRequest) -> Result<StateResponse> {
    let stored = serde_json::from_slice(&request.raw_state.unwrap_or_default().json)?;
    let values = kind(&request.type_name)?.complete(stored);
    Ok(StateResponse { state: encode(Some(values))?, ..StateResponse::default() })
}

async fn new_client(Config { cluster, key }: Config, warn: impl FnOnce(String)) -> Result<ApiClient, ApiError> {
    let local = ApiClient::new(env::var_os("POLLUX_SOCKET").unwrap_or_else(|| DEFAULT_SOCKET.into()))
        .allow_unprotected(env::var_os("POLLUX_ALLOW_UNPROTECTED").is_some_and(|value| value == "true"));
    let Some(addresses) = cluster.or_else(addresses_from_env) else { return Ok(local) };

    let key = key.or_else(|| env::var("POLLUX_KEY").ok()).or_else(|| fs::read_to_string(default_key_file()).ok());
    let key = key.ok_or_else(|| ApiError::invalid("a remote cluster needs a key").hint("set `key`, or POLLUX_KEY"))?;
    let key = key.parse().map_err(|error| ApiError::invalid(format!("{error}")))?;

    let mut nodes = Vec::new();
    for address in &addresses {
        nodes.push(address.parse().map_err(|error| ApiError::invalid(format!("{address}: {error}")))?);
    }
    let remote = connect(nodes, key, warn).await?;
    Ok(local.with_remote(remote))
}

fn addresses_from_env() -> Option<Vec<String>> {
    let list = env::var("POLLUX_CLUSTER").ok()?;
    Some(list.split(',').map(str::to_owned).collect())
}
