//! Adds, changes and removes users.

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    access::User,
    access_role::AccessRole,
    access_scope::AccessScope,
    command::{AccessCommand, ApplyOutcome, Refusal},
    feature_level::TEAM_SAFEGUARDS_SINCE,
    limits::{CERTIFICATE_MAX, NAME_MAX, USERS_MAX},
    text_sanitizing::clip,
    validation::check_name,
};

impl LogEntryApplier<'_> {
    pub(super) fn apply_access_command(&mut self, command: &AccessCommand) -> ApplyResult {
        self.check_may_change_access(command)?;
        let before = self.state.access.clone();
        let text = match command {
            AccessCommand::AddUser { name, role, key, scope } => self.add_user(name, *role, *key, scope.as_deref())?,
            AccessCommand::SetRole { name, role, scope } => self.set_role(name, *role, scope.as_deref())?,
            AccessCommand::SetKey { name, key } => self.set_key(name, *key)?,
            AccessCommand::RemoveUser { name } => self.remove_user(name)?,
            AccessCommand::SetProvider { provider } => self.set_provider(provider.as_deref())?,
            AccessCommand::SetGroupRole { group } => self.set_group_role(group)?,
            AccessCommand::RemoveGroupRole { group } => self.remove_group_role(group)?,
            AccessCommand::SetQuota { tag, quota } => self.set_quota(tag, quota.as_deref())?,
            AccessCommand::OfferCaCertificate { certificate } => {
                if certificate.len() > CERTIFICATE_MAX {
                    return Err(Refusal::invalid("certificate", format!("give at most {CERTIFICATE_MAX} bytes")));
                }
                // This is the CA certificate of the HTTPS APIs. Only the first offer is kept, because user keys pin it.
                if self.state.access.ca_certificate.is_empty() {
                    self.state.access.ca_certificate.clone_from(certificate);
                }
                return Ok(ApplyOutcome::Done);
            }
            AccessCommand::BeginSession { cookie, key, expires } => return self.begin_session(*cookie, *key, *expires),
            AccessCommand::BeginProviderSession { cookie, identity, expires } => {
                return self.begin_provider_session(*cookie, identity, *expires);
            }
            AccessCommand::EndSession { cookie } => {
                self.state.access.sessions.remove(cookie);
                return Ok(ApplyOutcome::Done);
            }
            AccessCommand::MoveClientSecret { secret } => return self.move_client_secret(*secret),
        };

        if let Err(refusal) = self.check_an_admin_remains() {
            self.state.access = before;
            return Err(refusal);
        }

        // The change may have revoked a key, and the sessions of that key end with it.
        self.end_stale_sessions();
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    fn check_may_change_access(&self, command: &AccessCommand) -> Result<(), Refusal> {
        // A witness may run in a less trusted location.
        self.host(self.proposal.proposer)?;
        // Signing in with a key and signing out need no admin.
        if matches!(command, AccessCommand::BeginSession { .. } | AccessCommand::EndSession { .. }) {
            return Ok(());
        }

        // The proposing node may not know yet that its user is no longer an admin.
        if let Some(name) = &self.proposal.user
            && !self.state.access.users.get(name).is_some_and(User::is_cluster_admin)
        {
            return Err(Refusal::invalid("user", format!("{} is not an admin", clip(name, NAME_MAX))));
        }
        Ok(())
    }

    /// Refuses a remote change after which nobody could manage the cluster remotely. Whoever is at a host's socket can
    /// undo their own.
    fn check_an_admin_remains(&self) -> Result<(), Refusal> {
        let access = &self.state.access;
        // A user of single sign-on is an admin only for as long as a group makes them one.
        let has_key = access.users.values().any(|user| user.is_cluster_admin() && user.provider_subject.is_none());
        let mut groups = access.single_sign_on.iter().flat_map(|settings| &settings.groups);
        let has_group = groups.any(|group| group.role == AccessRole::Admin && group.scope.is_unlimited());
        if has_key || has_group || self.proposal.user.is_none() || self.state.level < TEAM_SAFEGUARDS_SINCE {
            return Ok(());
        }
        let why = "no admin without limits would remain; add another first, or run the command on a host";
        Err(Refusal::Forbidden(why.into()))
    }

    /// Adds a user who signs in with a key. Returns the text of the event, like the other changes to users.
    fn add_user(
        &mut self,
        name: &str,
        role: AccessRole,
        key_hash: [u8; 32],
        scope: Option<&AccessScope>,
    ) -> Result<String, Refusal> {
        let scope = scope.cloned().unwrap_or_default();
        check_name("user", name)?;
        scope.validate()?;
        self.check_key_unused(&key_hash)?;
        let users = &mut self.state.access.users;
        if users.contains_key(name) {
            return Err(Refusal::NameTaken(name.into()));
        }
        if users.len() >= USERS_MAX {
            return Err(Refusal::limit_reached("users", USERS_MAX));
        }

        let text = format!("user {name} was added as {}{scope}", role.name());
        let user = User {
            role,
            key_hash,
            key_issued_at: self.proposal.at,
            scope,
            provider_subject: None,
            granting_groups: Vec::new(),
        };
        users.insert(name.into(), user);
        Ok(text)
    }

    /// Changes the role of a user with a key. Without `scope`, the user keeps the current one.
    fn set_role(&mut self, name: &str, role: AccessRole, scope: Option<&AccessScope>) -> Result<String, Refusal> {
        if let Some(scope) = scope {
            scope.validate()?;
        }
        let user = self.user_with_key_mut(name)?;
        user.role = role;
        if let Some(scope) = scope {
            user.scope = scope.clone();
        }
        Ok(format!("user {name} now has the role {}{}", role.name(), user.scope))
    }

    fn set_key(&mut self, name: &str, key: [u8; 32]) -> Result<String, Refusal> {
        self.check_key_unused(&key)?;
        let now = self.proposal.at;
        let user = self.user_with_key_mut(name)?;
        user.key_hash = key;
        user.key_issued_at = now;
        Ok(format!("user {name} has a new key"))
    }

    fn remove_user(&mut self, name: &str) -> Result<String, Refusal> {
        // Only users of single sign-on have a `provider_subject`, their ID at the provider. All others sign in with a
        // key.
        let has_key = self.user_mut(name)?.provider_subject.is_none();
        let access = &mut self.state.access;
        let has_last_key = has_key && access.users.values().filter(|user| user.provider_subject.is_none()).count() == 1;
        if has_last_key && access.single_sign_on.is_some() {
            let why = format!(
                "{name} has the last key, which single sign-on needs as its fallback; run `pollux sso disable` first"
            );
            return Err(Refusal::invalid("user", why));
        }

        access.users.remove(name);
        Ok(format!("user {name} was removed"))
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, Refusal> {
        self.state.access.users.get_mut(name).ok_or_else(|| Refusal::NoSuchUser(clip(name, NAME_MAX)))
    }

    /// Refuses a user of single sign-on.
    fn user_with_key_mut(&mut self, name: &str) -> Result<&mut User, Refusal> {
        let user = self.user_mut(name)?;
        if user.provider_subject.is_some() {
            let why = format!("{name} signs in at the OpenID provider, has the role of their groups, and no key");
            return Err(Refusal::invalid("user", why));
        }
        Ok(user)
    }

    /// A key identifies its user, so it must be unique.
    pub(super) fn check_key_unused(&self, key: &[u8; 32]) -> Result<(), Refusal> {
        if self.state.access.users.values().any(|user| user.key_hash == *key) {
            return Err(Refusal::invalid("key", "it already belongs to a user"));
        }
        Ok(())
    }
}
