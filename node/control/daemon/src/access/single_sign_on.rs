//! API handlers for single sign-on, and the calls to the OpenID provider.

use pollux_api::{
    ApiError, ErrorCode, GrantGroupRole, GroupRoleView, OidcProviderView, RevokeGroupRole, SetOidcProvider,
    SingleSignOnView,
};
use pollux_auth::ApiKeySecret;
use pollux_http::{SingleSignOn, blocking};
use pollux_oidc::{Attempt, Claims, OidcError, Provider, ProviderSettings};
use pollux_state::{
    AccessCommand, ProviderIdentity,
    access::User,
    feature_level::HOST_SECRETS_SINCE,
    notifications::Secret,
    single_sign_on::{self, GroupRole, OidcProvider, USER_SUFFIX},
    text_sanitizing::sanitize,
};
use tokio::sync::Semaphore;

use super::users::{chosen_scope, network_views, role_from_api, role_view};
use crate::{host_secrets, services::AccessService};

const DEFAULT_SCOPES: [&str; 3] = ["profile", "email", "groups"];
const EMAIL_CLAIM: &str = "email";

/// Threads that wait for the provider. Anybody who reaches the web UI can cause such a call.
static PROVIDER_CALLS: Semaphore = Semaphore::const_new(8);

impl SingleSignOn for AccessService {
    async fn single_sign_on(&self) -> Result<SingleSignOnView, ApiError> {
        Ok(self.cluster.applied().access.single_sign_on.as_deref().map(view).unwrap_or_default())
    }

    /// Sets the OpenID provider for single sign-on, after checking that it responds.
    async fn set_provider(&self, request: SetOidcProvider) -> Result<SingleSignOnView, ApiError> {
        let (provider, has_scopes) = self.merge_provider(request).await?;
        let command = |provider| AccessCommand::SetProvider { provider: Some(Box::new(provider)) };
        // Settings that the log would refuse must not cause a call to the provider, or leave a stored secret.
        self.cluster.dry_run(&*self.cluster.current_state().await, [&command(provider.clone()).into()])?;

        // The provider itself has the exact spelling of the issuer, and knows which of the default scopes it offers.
        let discovery = call_provider(provider, move |found, settings| {
            let offered: Vec<&str> = DEFAULT_SCOPES.into_iter().filter(|scope| found.offers_scope(scope)).collect();
            let scopes = if has_scopes { settings.scopes.clone() } else { offered.join(" ") };
            Ok(OidcProvider { issuer: found.issuer().to_owned(), scopes, ..settings.clone() })
        });
        let mut provider = discovery.await?;

        // Witnesses have a copy of the log, so the secret stays out of it once all nodes understand that.
        if self.cluster.applied().level >= HOST_SECRETS_SINCE
            && let Some(secret) = provider.client_secret.take()
        {
            provider.stored_secret = Some(host_secrets::store(&self.secrets, secret).await?);
        }
        self.change_single_sign_on(command(provider)).await
    }

    async fn remove_provider(&self) -> Result<SingleSignOnView, ApiError> {
        self.change_single_sign_on(AccessCommand::SetProvider { provider: None }).await
    }

    async fn grant_group_role(
        &self,
        GrantGroupRole { group, role, tags, networks, all_networks }: GrantGroupRole,
    ) -> Result<SingleSignOnView, ApiError> {
        let scope = chosen_scope(role, &tags, &networks, all_networks)?;
        let group = Box::new(GroupRole { group, role: role_from_api(role), scope });
        self.change_single_sign_on(AccessCommand::SetGroupRole { group }).await
    }

    async fn revoke_group_role(
        &self,
        RevokeGroupRole { group }: RevokeGroupRole,
    ) -> Result<SingleSignOnView, ApiError> {
        self.change_single_sign_on(AccessCommand::RemoveGroupRole { group }).await
    }
}

impl AccessService {
    /// The requested settings. Those that are omitted keep their value if the issuer stays the same. The flag is false
    /// if the scopes are neither requested nor kept.
    async fn merge_provider(&self, request: SetOidcProvider) -> Result<(OidcProvider, bool), ApiError> {
        let SetOidcProvider { issuer, client_id, client_secret, ca_certificates, scopes, username_claim, groups_claim } =
            request;
        let issuer = issuer.trim().to_owned();
        let settings = self.cluster.current_state().await.access.single_sign_on.clone();
        let has_same_issuer = |old: &OidcProvider| old.issuer.trim_end_matches('/') == issuer.trim_end_matches('/');
        let old = settings.map(|settings| settings.provider).filter(has_same_issuer);

        let client_secret = match (client_secret, &old) {
            // An empty secret removes the old one.
            (Some(secret), _) if secret.0.is_empty() => None,
            (Some(secret), _) => Some(Secret(secret.0)),
            // A secret belongs to one client ID. The old one may be in a file on the hosts, so it is fetched.
            (None, Some(old)) if old.client_id == client_id => {
                self.with_client_secret(old.clone()).await?.client_secret
            }
            (None, _) => None,
        };

        let kept = |setting: fn(&OidcProvider) -> &String| old.as_ref().map(setting).cloned();
        let scopes = scopes.map(|all| all.join(" ")).or_else(|| kept(|old| &old.scopes));
        let has_scopes = scopes.is_some();
        let provider = OidcProvider {
            issuer,
            client_id,
            client_secret,
            stored_secret: None,
            ca_certificates: ca_certificates.or_else(|| kept(|old| &old.ca_certificates)).unwrap_or_default(),
            scopes: scopes.unwrap_or_default(),
            username_claim: username_claim
                .or_else(|| kept(|old| &old.username_claim))
                .unwrap_or_else(|| "preferred_username".into()),
            groups_claim: groups_claim.or_else(|| kept(|old| &old.groups_claim)).unwrap_or_else(|| "groups".into()),
        };
        Ok((provider, has_scopes))
    }

    async fn change_single_sign_on(&self, command: AccessCommand) -> Result<SingleSignOnView, ApiError> {
        self.cluster.propose(command.into()).await?;
        self.single_sign_on().await
    }

    /// The provider's settings with the client secret in them.
    async fn with_client_secret(&self, mut provider: OidcProvider) -> Result<OidcProvider, ApiError> {
        if let Some(id) = provider.stored_secret.take() {
            let secret = host_secrets::fetch(&self.secrets, id).await.map_err(|error| ApiError {
                message: format!("cannot get the client secret: {}", error.message),
                ..error
            })?;
            provider.client_secret = Some(secret);
        }
        Ok(provider)
    }

    /// Takes the client secret that an earlier version has set out of the state, once all nodes understand that.
    pub(crate) async fn move_client_secret(&self) -> Result<(), ApiError> {
        let state = self.cluster.applied();
        if state.level < HOST_SECRETS_SINCE {
            return Ok(());
        }
        let Some(settings) = &state.access.single_sign_on else { return Ok(()) };
        let Some(secret) = settings.provider.client_secret.clone() else { return Ok(()) };

        // The hosts keep the secret in a file. The entry replaces it in the state with that file's random ID.
        let secret = host_secrets::store(&self.secrets, secret).await?;
        self.cluster.propose(AccessCommand::MoveClientSecret { secret }.into()).await.map(drop)
    }

    /// Removes a user whom the provider no longer puts into any group with a role, which ends their sessions.
    async fn sign_out(&self, subject: &str) {
        let state = self.cluster.applied();
        let is_theirs = |(_, user): &(&String, &User)| user.provider_subject.as_deref() == Some(subject);
        for (name, _) in state.access.users.iter().filter(is_theirs) {
            if let Err(error) = self.change_sessions(AccessCommand::RemoveUser { name: name.clone() }).await {
                tracing::warn!(user = name, %error, "cannot end the sessions of a user who has lost their role");
            }
        }
    }

    fn sign_on_settings(&self) -> Result<single_sign_on::SingleSignOn, ApiError> {
        let settings = self.cluster.applied().access.single_sign_on.as_deref().cloned();
        settings.ok_or_else(|| {
            ApiError::new(ErrorCode::FailedPrecondition, "single sign-on is disabled").hint("sign in with a key")
        })
    }

    pub(super) async fn sign_in_address(&self, attempt: ApiKeySecret, callback: String) -> Result<String, ApiError> {
        call_provider(self.sign_on_settings()?.provider, move |provider, settings| {
            provider.sign_in_address(Attempt { secret: &attempt.to_string(), callback: &callback }, &settings.scopes)
        })
        .await
    }

    /// The user whom the provider has sent back with this query.
    pub(super) async fn identify_at_provider(
        &self,
        attempt: ApiKeySecret,
        callback: String,
        query: String,
    ) -> Result<ProviderIdentity, ApiError> {
        let single_sign_on::SingleSignOn { provider, groups } = self.sign_on_settings()?;
        let claims = call_provider(self.with_client_secret(provider.clone()).await?, move |provider, settings| {
            let attempt = Attempt { secret: &attempt.to_string(), callback: &callback };
            let mut wanted = vec![settings.username_claim.as_str(), &settings.groups_claim];
            // Mail addresses serve as groups here, and only a verified address may give a role.
            if settings.groups_claim == EMAIL_CLAIM {
                wanted.push("email_verified");
            }
            provider.finish(attempt, &query, &wanted)
        })
        .await?;

        let name = required_claim(&claims, &provider.username_claim)?;
        // `sub` is the user's permanent ID at the provider. Their name may change.
        let subject = required_claim(&claims, "sub")?;
        let groups = match granted_groups(&claims, &provider.groups_claim, &groups) {
            Ok(groups) => groups,
            Err(reason) => {
                // The user may have had a role before. Their existing sessions must not keep it.
                Box::pin(self.sign_out(&subject)).await;
                return Err(reason.to_api_error(&name));
            }
        };

        // Every user needs a key, in case this one is new. Only its hash is kept, so nobody can sign in with it.
        let key =
            ApiKeySecret::random().ok_or_else(|| ApiError::internal("this host cannot generate random numbers"))?;
        Ok(ProviderIdentity { subject, name, groups, key: key.hash(), issuer: provider.issuer })
    }
}

/// The reason why a user has no role.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum NoGroup {
    #[error("the provider has sent nothing in the claim {0}")]
    NoneSent(String),
    #[error("the provider has not verified the address {0}")]
    UnverifiedEmail(String),
    #[error("the provider has sent {}", .0.join(", "))]
    OthersSent(Vec<String>),
}

impl NoGroup {
    fn to_api_error(&self, user: &str) -> ApiError {
        let message = format!("{user}{USER_SUFFIX} is in no group that has a role: {self}");
        let hint = match self {
            Self::UnverifiedEmail(_) => "verify the address at the provider",
            Self::NoneSent(_) => "an admin checks the claim and the scopes: `pollux sso show`",
            Self::OthersSent(_) => "an admin gives one with `pollux sso grant GROUP --role ROLE`",
        };
        ApiError::new(ErrorCode::PermissionDenied, sanitize(&message)).hint(hint)
    }
}

fn required_claim(claims: &Claims, claim: &str) -> Result<String, ApiError> {
    claims.text(claim).map(str::to_owned).ok_or_else(|| {
        ApiError::new(ErrorCode::Unauthenticated, format!("the provider has sent no claim {claim}"))
            .hint("an admin chooses another with `pollux sso set --username-claim`")
    })
}

/// Those of the user's groups that have a role. Anybody can claim an address that is not verified, so that is no group.
fn granted_groups(claims: &Claims, claim: &str, grants: &[GroupRole]) -> Result<Vec<String>, NoGroup> {
    let sent = claims.list(claim);
    let is_unverified =
        |group: &String| claims.unverified_email().is_some_and(|email| email.eq_ignore_ascii_case(group));
    // Group names must match exactly, but mail addresses in any case.
    let is_sent = |group: &String| {
        sent.iter().any(|sent| sent == group || (claim == EMAIL_CLAIM && sent.eq_ignore_ascii_case(group)))
    };

    let granted = grants.iter().map(|grant| grant.group.clone()).filter(is_sent);
    let (mut unverified, granted): (Vec<_>, Vec<_>) = granted.partition(is_unverified);
    if !granted.is_empty() {
        return Ok(granted);
    }
    // The user gets no role. The error names the most specific reason.
    Err(match unverified.pop() {
        Some(email) => NoGroup::UnverifiedEmail(email),
        None if sent.is_empty() => NoGroup::NoneSent(claim.to_owned()),
        None => NoGroup::OthersSent(sent.into_iter().map(str::to_owned).collect()),
    })
}

/// Fetches the OpenID provider's configuration and runs `call` with it, on a thread that may block.
async fn call_provider<T: Send + 'static>(
    provider: OidcProvider,
    call: impl FnOnce(&Provider<'_>, &OidcProvider) -> Result<T, OidcError> + Send + 'static,
) -> Result<T, ApiError> {
    // Anybody who reaches the web UI can cause such a call, so the number of threads is limited.
    let permit = PROVIDER_CALLS.acquire().await.map_err(|error| ApiError::internal(error.to_string()))?;
    let result = blocking(move || {
        // The thread keeps the permit, because it goes on even if the request is dropped.
        let _permit = permit;
        let OidcProvider { issuer, client_id, client_secret, ca_certificates, .. } = &provider;
        let client_secret = client_secret.as_ref().map(|secret| secret.0.as_str());
        let discovered = Provider::discover(ProviderSettings { issuer, client_id, client_secret, ca_certificates })?;
        call(&discovered, &provider)
    });

    result.await?.map_err(|error| {
        let (code, hint) = match error {
            OidcError::NotHttps(_) | OidcError::InvalidCaFile | OidcError::OtherIssuer(_) => {
                (ErrorCode::InvalidArgument, "see `pollux sso set --help`")
            }
            OidcError::Unreachable { .. } | OidcError::BadResponse { .. } => {
                (ErrorCode::FailedPrecondition, "check the issuer and its CA; keys work without the provider")
            }
            OidcError::ClockSkew(_) => {
                (ErrorCode::Unauthenticated, "synchronize the clocks of the hosts and the provider")
            }
            OidcError::Refused(_) | OidcError::OtherAttempt | OidcError::InvalidToken(_) => {
                (ErrorCode::Unauthenticated, "try again")
            }
        };
        // The text may quote the provider's response.
        ApiError::new(code, sanitize(&error.to_string())).hint(hint)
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
