//! Browser sessions, and the settings of single sign-on.

use alloc::{boxed::Box, collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, LogEntryApplier, reserves::unreserved};
use crate::{
    UnixMs,
    access::{Session, User},
    backup::SecretsId,
    command::{ApplyOutcome, ProviderIdentity, Refusal},
    feature_level::{EXACT_SCOPES_SINCE, RESERVES_SINCE},
    limits::{GROUPS_MAX, NAME_MAX, SESSIONS_MAX, SESSIONS_PER_USER_MAX, USERS_MAX},
    single_sign_on::{GroupRole, OidcProvider, Rights, SingleSignOn, USER_SUFFIX, check_text},
    text_sanitizing::clip,
};

impl LogEntryApplier<'_> {
    /// Signs a browser in. `cookie` and `key_hash` are hashes of the session's cookie and of the user's key.
    pub(super) fn begin_session(&mut self, cookie: [u8; 32], key_hash: [u8; 32], expires_at: UnixMs) -> ApplyResult {
        if !self.state.access.users.values().any(|user| user.key_hash == key_hash) {
            return Err(Refusal::invalid("key", "it was revoked"));
        }

        // A user at their own limit loses one of their own sessions, not somebody else's.
        let sessions = &mut self.state.access.sessions;
        let own = || sessions.iter().filter(|(_, session)| session.key_hash == key_hash);
        let evicted = if own().count() >= SESSIONS_PER_USER_MAX {
            own().min_by_key(|(_, session)| session.expires_at)
        } else if sessions.len() >= SESSIONS_MAX {
            sessions.iter().min_by_key(|(_, session)| session.expires_at)
        } else {
            None
        };
        if let Some(evicted) = evicted.map(|(cookie, _)| *cookie) {
            sessions.remove(&evicted);
        }

        sessions.insert(cookie, Session { key_hash, expires_at });
        self.end_stale_sessions();
        Ok(ApplyOutcome::Done)
    }

    /// Signs in a user for whom the OpenID provider has vouched, with the rights of their groups. `subject` is their
    /// permanent ID there, whereas a name can pass to another person.
    pub(super) fn begin_provider_session(
        &mut self,
        cookie: [u8; 32],
        identity: &ProviderIdentity,
        expires: UnixMs,
    ) -> ApplyResult {
        check_text("user name", &identity.name)?;
        check_text("subject", &identity.subject)?;
        let name = format!("{}{USER_SUFFIX}", identity.name);
        let Rights { role, scope, grants } = self.provider_rights(&name, identity)?;

        let access = &self.state.access;
        let level = self.state.level;
        let now = self.proposal.at;
        // A user of the provider exists only while signed in.
        let is_present = |user: &&User| {
            user.provider_subject.is_none()
                || access.sessions.values().any(|session| session.key_hash == user.key_hash && session.expires_at > now)
        };
        // A user who was renamed at the provider takes their sessions along.
        let is_same_person =
            |user: &User| level >= EXACT_SCOPES_SINCE && user.provider_subject.as_ref() == Some(&identity.subject);
        let under_this_name = access.users.get(&name).filter(is_present);
        let under_any_name = access.users.values().filter(is_present).find(|user| is_same_person(user));

        // Users with limits must leave a reserve, so that they cannot lock the others out.
        let users_max = if scope.is_unlimited() || level < RESERVES_SINCE { USERS_MAX } else { unreserved(USERS_MAX) };
        let (key_hash, key_issued_at) = match under_this_name.or(under_any_name) {
            Some(user) if user.provider_subject.as_ref() == Some(&identity.subject) => {
                (user.key_hash, user.key_issued_at)
            }
            Some(_) => {
                let why = format!(
                    "another account of the provider is signed in as {name}; an admin ends that with `pollux user \
                     remove`"
                );
                return Err(Refusal::Forbidden(why));
            }
            None if access.users.values().filter(is_present).count() >= users_max => {
                return Err(Refusal::limit_reached("users", users_max));
            }
            None => {
                self.check_key_unused(&identity.key)?;
                (identity.key, now)
            }
        };

        let users = &mut self.state.access.users;
        users.retain(|_, user| !is_same_person(user));
        users.insert(
            name,
            User {
                role,
                key_hash,
                key_issued_at,
                scope,
                provider_subject: Some(identity.subject.clone()),
                granting_groups: grants,
            },
        );
        self.begin_session(cookie, key_hash, expires)
    }

    /// The rights of the user's groups. Groups count only if they come from the current provider.
    fn provider_rights(&self, name: &str, identity: &ProviderIdentity) -> Result<Rights, Refusal> {
        if let Some(settings) = &self.state.access.single_sign_on
            && settings.provider.issuer == identity.issuer
            && let Some(rights) = settings.rights_of(&identity.groups, self.state.level >= EXACT_SCOPES_SINCE)
        {
            return Ok(rights);
        }
        Err(Refusal::Forbidden(format!(
            "{name} is in no group that has a role; an admin gives one with `pollux sso grant GROUP --role ROLE`"
        )))
    }

    /// Removes the sessions that have expired or lost their key, and the provider's users who have none left.
    pub(super) fn end_stale_sessions(&mut self) {
        let access = &mut self.state.access;
        let now = self.proposal.at;
        let keys: BTreeSet<_> = access.users.values().map(|user| user.key_hash).collect();
        access.sessions.retain(|_, session| session.expires_at > now && keys.contains(&session.key_hash));
        let signed_in: BTreeSet<_> = access.sessions.values().map(|session| session.key_hash).collect();
        access.users.retain(|_, user| user.provider_subject.is_none() || signed_in.contains(&user.key_hash));
    }

    /// Sets up or changes single sign-on, or disables it with `None`. The provider's users are signed out, because
    /// their rights were computed at sign-in. Returns the text of the event.
    pub(super) fn set_provider(&mut self, provider: Option<&OidcProvider>) -> Result<String, Refusal> {
        let Some(provider) = provider else {
            // Disabling is refused if it is not set up.
            self.single_sign_on()?;
            self.state.access.single_sign_on = None;
            self.sign_out_provider_users();
            return Ok("single sign-on was disabled".into());
        };

        provider.validate()?;
        let access = &mut self.state.access;
        if access.users.is_empty() {
            let why = "it needs a user with a key, for times when the provider is down; run `pollux user add NAME \
                       --role admin` first";
            return Err(Refusal::invalid("single sign-on", why));
        }

        // A group of the same name at another provider has other members.
        let groups = match access.single_sign_on.take() {
            Some(old) if old.provider.issuer == provider.issuer => old.groups,
            Some(_) | None => Vec::new(),
        };
        access.single_sign_on = Some(Box::new(SingleSignOn { provider: provider.clone(), groups }));
        self.sign_out_provider_users();
        Ok(format!("users now sign in at {}", provider.issuer))
    }

    /// Replaces a client secret that an earlier version put into the state by the ID of its file on the hosts.
    pub(super) fn move_client_secret(&mut self, secret: SecretsId) -> ApplyResult {
        let provider = &mut self.single_sign_on()?.provider;
        // If there is none left, another host was faster, or the provider was set again.
        if provider.client_secret.take().is_some() {
            provider.stored_secret = Some(secret);
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_group_role(&mut self, new: &GroupRole) -> Result<String, Refusal> {
        check_text("group", &new.group)?;
        new.scope.validate()?;

        let groups = &mut self.single_sign_on()?.groups;
        match groups.iter().position(|known| known.group == new.group) {
            Some(position) if groups[position] == *new => {}
            Some(position) => {
                groups[position] = new.clone();
                // Rights are computed at sign-in, so the members would otherwise keep the old role.
                self.sign_out_provider_users();
            }
            None if groups.len() >= GROUPS_MAX => return Err(Refusal::limit_reached("groups", GROUPS_MAX)),
            None => groups.push(new.clone()),
        }
        Ok(format!("group {} now has the role {}{}", new.group, new.role.name(), new.scope))
    }

    pub(super) fn remove_group_role(&mut self, group: &str) -> Result<String, Refusal> {
        let groups = &mut self.single_sign_on()?.groups;
        let Some(position) = groups.iter().position(|known| known.group == group) else {
            let why = format!("{} has no role; see `pollux sso show`", clip(group, NAME_MAX));
            return Err(Refusal::invalid("group", why));
        };
        groups.remove(position);
        self.sign_out_provider_users();
        Ok(format!("group {group} no longer has a role"))
    }

    fn single_sign_on(&mut self) -> Result<&mut SingleSignOn, Refusal> {
        let missing = || Refusal::invalid("single sign-on", "it is not set up; see `pollux sso set --help`");
        self.state.access.single_sign_on.as_deref_mut().ok_or_else(missing)
    }

    /// Removes the users of single sign-on, which invalidates their sessions. Their rights are computed at sign-in, so
    /// a change of the settings takes effect only if they sign in again.
    fn sign_out_provider_users(&mut self) {
        self.state.access.users.retain(|_, user| user.provider_subject.is_none());
    }
}
