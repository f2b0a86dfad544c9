//! Keys and browser sessions.

use std::time::Duration;

use futures::future::BoxFuture;
use pollux_api::{ApiError, ErrorCode, UserView};
use pollux_auth::ApiKeySecret;
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::SignIn;
use pollux_state::{AccessCommand, UnixMs};

use crate::{cluster_handle::READ_MS_MAX, services::AccessService};

impl SignIn for AccessService {
    fn user_by_key(&self, key: &[u8; 32]) -> Option<UserView> {
        self.cluster.applied().access.users.iter().find(|(_, user)| user.key_hash == *key).map(super::users::view)
    }

    fn vm_id(&self, name: &str) -> Option<u64> {
        self.cluster.applied().vm_named(name).map(|vm| vm.id.0)
    }

    fn may_see_vm(&self, user: &UserView, vm: u64) -> bool {
        // A user without tags has no limits. Any other sees only VMs with one of their tags (safety rule 34).
        let has_tag = |vm: &pollux_state::vm::Vm| user.tags.iter().any(|tag| vm.spec.annotations().tags.contains(tag));
        user.tags.is_empty() || self.cluster.applied().vms.get(&pollux_state::id::VmId(vm)).is_some_and(has_tag)
    }

    fn key_of_session(&self, cookie: &[u8; 32]) -> Option<[u8; 32]> {
        let state = self.cluster.applied();
        let session = state.access.sessions.get(cookie)?;
        if self.cluster.wall.now() < session.expires_at { Some(session.key_hash) } else { None }
    }

    fn begin_session(
        &self,
        cookie: [u8; 32],
        key: [u8; 32],
        lifetime: Duration,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        PanicPoint::SignIn.reach();
        Box::pin(self.change_sessions(AccessCommand::BeginSession {
            cookie,
            key,
            expires: self.session_expiry(lifetime),
        }))
    }

    fn end_session(&self, cookie: [u8; 32]) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            // Anybody can send a cookie, and an unknown one needs no log entry.
            if !self.cluster.applied().access.sessions.contains_key(&cookie) {
                return Ok(());
            }
            self.change_sessions(AccessCommand::EndSession { cookie }).await
        })
    }

    fn has_provider(&self) -> bool {
        self.cluster.applied().access.single_sign_on.is_some()
    }

    fn provider_address(&self, attempt: ApiKeySecret, callback: String) -> BoxFuture<'_, Result<String, ApiError>> {
        Box::pin(self.sign_in_address(attempt, callback))
    }

    /// Completes single sign-on: asks the OpenID provider who has signed in, and commits a session under `cookie`.
    /// `attempt` is the secret of this sign-in, and `query` is the provider's reply at the `callback` URL. Returns the
    /// user's name.
    fn begin_provider_session(
        &self,
        attempt: ApiKeySecret,
        callback: String,
        query: String,
        cookie: [u8; 32],
        lifetime: Duration,
    ) -> BoxFuture<'_, Result<String, ApiError>> {
        Box::pin(async move {
            let identity = Box::new(self.identify_at_provider(attempt, callback, query).await?);
            // The suffix keeps the provider's users apart from those that an admin has added.
            let name = format!("{}{}", identity.name, pollux_state::single_sign_on::USER_SUFFIX);
            self.change_sessions(AccessCommand::BeginProviderSession {
                cookie,
                identity,
                expires: self.session_expiry(lifetime),
            })
            .await?;
            Ok(name)
        })
    }
}

impl AccessService {
    fn session_expiry(&self, lifetime: Duration) -> UnixMs {
        self.cluster.wall.now().saturating_add(lifetime.as_secs() * 1000)
    }

    /// Commits a change of the sessions. It fails at once where a proposal would only time out, or add a refusal to the
    /// log.
    pub(super) async fn change_sessions(&self, command: AccessCommand) -> Result<(), ApiError> {
        // `age_ms` is the time since this node last heard from a leader.
        if self.cluster.leader_contact_age_ms().is_none_or(|age| age > READ_MS_MAX) {
            return Err(ApiError::new(ErrorCode::NoQuorum, "this node has no contact with the cluster")
                .hint("sign in with a key, or at another node"));
        }
        let command = command.into();
        self.cluster.dry_run(&self.cluster.applied(), [&command])?;
        self.cluster.propose(command).await.map(drop)
    }
}
