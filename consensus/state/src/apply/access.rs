//! Adds, changes and removes users.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    access::{AccessRole, User},
    command::{AccessCommand, ApplyOutcome, Refusal},
    limits::{CERTIFICATE_MAX, NAME_MAX, USERS_MAX},
    text_sanitizing::clip,
    validation::check_name,
};

impl LogEntryApplier<'_> {
    pub(super) fn apply_access_command(&mut self, command: &AccessCommand) -> ApplyResult {
        // A witness may run in a less trusted location.
        self.host(self.proposal.by)?;
        // The proposing node may not know yet that its user is no longer an admin.
        if let Some(name) = &self.proposal.user
            && self.state.access.users.get(name).is_none_or(|user| user.role != AccessRole::Admin)
        {
            return Err(Refusal::invalid("user", format!("{} is not an admin", clip(name, NAME_MAX))));
        }
        let since = self.proposal.at;
        let text = match command {
            AccessCommand::AddUser { name, role, key } => {
                check_name("user", name)?;
                self.check_key_unused(key)?;
                let users = &mut self.state.access.users;
                if users.contains_key(name) {
                    return Err(Refusal::NameTaken(name.clone()));
                }
                if users.len() >= USERS_MAX {
                    return Err(Refusal::full("users", USERS_MAX));
                }
                users.insert(name.clone(), User { role: *role, key: *key, since });
                format!("user {name} was added as {}", role.name())
            }
            AccessCommand::SetRole { name, role } => {
                self.user_mut(name)?.role = *role;
                format!("user {name} now has the role {}", role.name())
            }
            AccessCommand::SetKey { name, key } => {
                self.check_key_unused(key)?;
                let user = self.user_mut(name)?;
                (user.key, user.since) = (*key, since);
                format!("user {name} has a new key")
            }
            AccessCommand::RemoveUser { name } => {
                self.user_mut(name)?;
                self.state.access.users.remove(name);
                format!("user {name} was removed")
            }
            AccessCommand::OfferAuthority { certificate } => {
                if certificate.len() > CERTIFICATE_MAX {
                    return Err(Refusal::invalid("certificate", format!("give at most {CERTIFICATE_MAX} bytes")));
                }
                if self.state.access.authority.is_empty() {
                    self.state.access.authority.clone_from(certificate);
                }
                return Ok(ApplyOutcome::Done);
            }
        };
        self.event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, Refusal> {
        self.state.access.users.get_mut(name).ok_or_else(|| Refusal::NoSuchUser(clip(name, NAME_MAX)))
    }

    /// A key identifies its user, so it must be unique.
    fn check_key_unused(&self, key: &[u8; 32]) -> Result<(), Refusal> {
        if self.state.access.users.values().any(|user| user.key == *key) {
            return Err(Refusal::invalid("key", "it already belongs to a user"));
        }
        Ok(())
    }
}
