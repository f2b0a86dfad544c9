//! Users come and go.

use alloc::format;

use super::{About, Step};
use crate::{
    access::{Role, User},
    command::{AccessCommand, Outcome, Refusal},
    limits::{CERTIFICATE_MAX, NAME_MAX, USERS_MAX},
    spec::check_name,
    text::clip,
};

impl Step<'_> {
    pub(super) fn change_access(&mut self, command: &AccessCommand) -> Result<Outcome, Refusal> {
        // A witness stands in a place that is trusted less.
        self.host(self.proposal.by)?;
        // The node that asks may have missed that its user is no admin any more.
        if let Some(name) = &self.proposal.user
            && self.state.access.users.get(name).is_none_or(|user| user.role != Role::Admin)
        {
            return Err(Refusal::invalid("user", format!("{} is no admin", clip(name, NAME_MAX))));
        }
        let since = self.proposal.at;
        let text = match command {
            AccessCommand::AddUser { name, role, key } => {
                check_name("user", name)?;
                self.is_new_key(key)?;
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
                format!("user {name} is {} now", role.name())
            }
            AccessCommand::SetKey { name, key } => {
                self.is_new_key(key)?;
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
                return Ok(Outcome::Done);
            }
        };
        self.event(About::default(), text);
        Ok(Outcome::Done)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, Refusal> {
        self.state.access.users.get_mut(name).ok_or_else(|| Refusal::NoSuchUser(clip(name, NAME_MAX)))
    }

    /// A key names its user.
    fn is_new_key(&self, key: &[u8; 32]) -> Result<(), Refusal> {
        if self.state.access.users.values().any(|user| user.key == *key) {
            return Err(Refusal::invalid("key", "a user has it already"));
        }
        Ok(())
    }
}
