//! API handlers for single sign-on, and the calls to the OpenID provider.

use pollux_api::{
    ApiError, ErrorCode, GrantGroupRole, GroupRoleView, OidcProviderView, RevokeGroupRole, SetOidcProvider,
    SingleSignOnView,
};
use pollux_auth::ApiKeySecret;
use pollux_http::{SingleSignOn, blocking};
use pollux_oidc::{Attempt, OidcError, Provider, ProviderSettings};
use pollux_state::{
    AccessCommand, ProviderIdentity,
    notifications::Secret,
    single_sign_on::{self, GroupRole, OidcProvider},
};
use tokio::sync::Semaphore;

use super::users::{network_views, role_from_api, role_view, scope_from_api};
use crate::api_helpers::{DaemonApiService, dry_run_commands};

const DEFAULT_SCOPES: [&str; 3] = ["profile", "email", "groups"];

/// Threads that wait for the provider. Anybody who reaches the web UI can cause such a call.
static PROVIDER_CALLS: Semaphore = Semaphore::const_new(8);

impl SingleSignOn for DaemonApiService {
    async fn single_sign_on(&self) -> Result<SingleSignOnView, ApiError> {
        Ok(self.applied().access.single_sign_on.as_deref().map(view).unwrap_or_default())
    }

    async fn set_provider(&self, request: SetOidcProvider) -> Result<SingleSignOnView, ApiError> {
        let SetOidcProvider { issuer, client_id, client_secret, ca_certificates, scopes, username_claim, groups_claim } =
            request;
        let provider = OidcProvider {
            issuer: issuer.trim().to_owned(),
            client_id,
            client_secret: client_secret.map(|secret| Secret(secret.0)),
            ca_certificates: ca_certificates.unwrap_or_default(),
            scopes: scopes.as_ref().map(|all| all.join(" ")).unwrap_or_default(),
            username_claim: username_claim.unwrap_or_else(|| "preferred_username".into()),
            groups_claim: groups_claim.unwrap_or_else(|| "groups".into()),
        };
        let command = |provider| AccessCommand::SetProvider { provider: Some(Box::new(provider)) };
        dry_run_commands(&self.0, &*self.state().await, [&command(provider.clone()).into()])?;
        let provider = call_provider(provider, move |found, settings| {
            let offered: Vec<&str> = DEFAULT_SCOPES.into_iter().filter(|scope| found.offers_scope(scope)).collect();
            let scopes = if scopes.is_some() { settings.scopes.clone() } else { offered.join(" ") };
            Ok(OidcProvider { issuer: found.issuer().to_owned(), scopes, ..settings.clone() })
        });
        self.change_single_sign_on(command(provider.await?)).await
    }

    async fn remove_provider(&self) -> Result<SingleSignOnView, ApiError> {
        self.change_single_sign_on(AccessCommand::SetProvider { provider: None }).await
    }

    async fn grant_group_role(
        &self,
        GrantGroupRole { group, role, tags, networks }: GrantGroupRole,
    ) -> Result<SingleSignOnView, ApiError> {
        let group = Box::new(GroupRole { group, role: role_from_api(role), scope: scope_from_api(&tags, &networks)? });
        self.change_single_sign_on(AccessCommand::SetGroupRole { group }).await
    }

    async fn revoke_group_role(
        &self,
        RevokeGroupRole { group }: RevokeGroupRole,
    ) -> Result<SingleSignOnView, ApiError> {
        self.change_single_sign_on(AccessCommand::RemoveGroupRole { group }).await
    }
}

impl DaemonApiService {
    async fn change_single_sign_on(&self, command: AccessCommand) -> Result<SingleSignOnView, ApiError> {
        self.propose(command.into()).await?;
        self.single_sign_on().await
    }

    fn sign_on_settings(&self) -> Result<single_sign_on::SingleSignOn, ApiError> {
        let settings = self.applied().access.single_sign_on.as_deref().cloned();
        settings.ok_or_else(|| {
            ApiError::new(ErrorCode::FailedPrecondition, "single sign-on is disabled").todo("sign in with a key")
        })
    }

    pub(super) async fn sign_in_address(&self, attempt: ApiKeySecret, callback: String) -> Result<String, ApiError> {
        call_provider(self.sign_on_settings()?.provider, move |provider, settings| {
            provider.sign_in_address(Attempt { secret: &attempt.to_string(), callback: &callback }, &settings.scopes)
        })
        .await
    }

    /// The user whom the provider has sent back with this query.
    pub(super) async fn identify(
        &self,
        attempt: ApiKeySecret,
        callback: String,
        query: String,
    ) -> Result<ProviderIdentity, ApiError> {
        let single_sign_on::SingleSignOn { provider, groups } = self.sign_on_settings()?;
        let claims = call_provider(provider.clone(), move |provider, settings| {
            let attempt = Attempt { secret: &attempt.to_string(), callback: &callback };
            provider.finish(attempt, &query, &[&settings.username_claim, &settings.groups_claim])
        })
        .await?;
        let text = |claim: &str| {
            let missing = ApiError::new(ErrorCode::Unauthenticated, format!("the provider has sent no claim {claim}"));
            claims
                .text(claim)
                .map(str::to_owned)
                .ok_or(missing.todo("an admin chooses another with `pollux sso set --username-claim`"))
        };
        let (own, key) = (claims.list(&provider.groups_claim), ApiKeySecret::random());
        Ok(ProviderIdentity {
            subject: text("sub")?,
            name: text(&provider.username_claim)?,
            groups: groups.into_iter().map(|it| it.group).filter(|group| own.contains(&group.as_str())).collect(),
            key: key.ok_or_else(|| ApiError::internal("this host cannot generate random numbers"))?.hash(),
            issuer: provider.issuer,
        })
    }
}

async fn call_provider<T: Send + 'static>(
    provider: OidcProvider,
    call: impl FnOnce(&Provider<'_>, &OidcProvider) -> Result<T, OidcError> + Send + 'static,
) -> Result<T, ApiError> {
    let permit = PROVIDER_CALLS.acquire().await.map_err(|error| ApiError::internal(error.to_string()))?;
    let result = blocking(move || {
        let _permit = permit;
        let OidcProvider { issuer, client_id, client_secret, ca_certificates, .. } = &provider;
        let client_secret = client_secret.as_ref().map(|secret| secret.0.as_str());
        call(&Provider::discover(ProviderSettings { issuer, client_id, client_secret, ca_certificates })?, &provider)
    });
    result.await?.map_err(|error| {
        let (code, todo) = match error {
            OidcError::NotHttps(_) | OidcError::InvalidCaFile | OidcError::OtherIssuer(_) => {
                (ErrorCode::InvalidArgument, "see `pollux sso set --help`")
            }
            OidcError::Unreachable { .. } | OidcError::BadResponse { .. } => {
                (ErrorCode::FailedPrecondition, "check the issuer and its CA; keys work without the provider")
            }
            OidcError::Refused(_) | OidcError::OtherAttempt | OidcError::InvalidToken(_) => {
                (ErrorCode::Unauthenticated, "try again")
            }
        };
        ApiError::new(code, pollux_state::text_sanitizing::sanitize(&error.to_string())).todo(todo)
    })
}

fn view(single_sign_on::SingleSignOn { provider, groups }: &single_sign_on::SingleSignOn) -> SingleSignOnView {
    let group = |GroupRole { group, role, scope }: &GroupRole| GroupRoleView {
        group: group.clone(),
        role: role_view(*role),
        tags: scope.tags.clone(),
        networks: network_views(scope),
    };
    let OidcProvider { issuer, client_id, scopes, username_claim, groups_claim, .. } = provider.clone();
    let scopes = scopes.split_whitespace().map(str::to_owned).collect();
    SingleSignOnView {
        provider: Some(OidcProviderView { issuer, client_id, scopes, username_claim, groups_claim }),
        groups: groups.iter().map(group).collect(),
    }
}
