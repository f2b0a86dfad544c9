//! Users, as the API sees them.

use futures::future::join_all;
use pollux_api::{AccessView, AddUser, ApiError, KeyView, PortView, SetUser, UserRole, UserView};
use pollux_http::{Users, caller};
use pollux_state::{
    AccessCommand, ClusterState, Refusal,
    access::{Role, User},
    level::USERS_SINCE,
    node::Node,
};
use pollux_trust::{Key, Secret};

use super::{forward, web_authority};
use crate::{
    api::{Api, refused, try_out},
    question::ask,
};

const fn role(role: UserRole) -> Role {
    match role {
        UserRole::Viewer => Role::Viewer,
        UserRole::Operator => Role::Operator,
        UserRole::Admin => Role::Admin,
    }
}

pub(super) fn view((name, user): (&String, &User)) -> UserView {
    let role = match user.role {
        Role::Viewer => UserRole::Viewer,
        Role::Operator => UserRole::Operator,
        Role::Admin => UserRole::Admin,
    };
    UserView { name: name.clone(), role, key_since: user.since }
}

fn named(state: &ClusterState, name: &str) -> Result<UserView, ApiError> {
    state.access.users.get_key_value(name).map(view).ok_or_else(|| refused(&Refusal::NoSuchUser(name.to_owned())))
}

impl Users for Api {
    async fn access(&self) -> Result<AccessView, ApiError> {
        let state = self.applied();
        let mut ports = join_all(state.hosts().map(|node| self.port_of(&state, node))).await;
        ports.sort_by(|one, other| one.node.cmp(&other.node));
        let authority = Some(&state.access.authority[..]).filter(|it| !it.is_empty());
        let (certificate, fingerprint) = (authority.map(pollux_trust::pem), authority.map(pollux_trust::fingerprint));
        Ok(AccessView { caller: caller::current(), certificate, fingerprint, ports })
    }

    async fn users(&self) -> Result<Vec<UserView>, ApiError> {
        Ok(self.applied().access.users.iter().map(view).collect())
    }

    async fn add_user(&self, AddUser { name, role: wished }: AddUser) -> Result<KeyView, ApiError> {
        self.with_new_key(&name, |key| AccessCommand::AddUser { name: name.clone(), role: role(wished), key }).await
    }

    async fn set_user(&self, name: &str, request: SetUser) -> Result<UserView, ApiError> {
        self.propose(AccessCommand::SetRole { name: name.to_owned(), role: role(request.role) }.into()).await?;
        named(&self.applied(), name)
    }

    async fn replace_key(&self, name: &str) -> Result<KeyView, ApiError> {
        self.with_new_key(name, |key| AccessCommand::SetKey { name: name.to_owned(), key }).await
    }

    async fn remove_user(&self, name: &str) -> Result<UserView, ApiError> {
        let user = named(&*self.state().await, name)?;
        self.propose(AccessCommand::RemoveUser { name: name.to_owned() }.into()).await?;
        Ok(user)
    }
}

impl Api {
    /// Makes a key, of which only the caller learns more than the hash in this `command`.
    async fn with_new_key(
        &self,
        name: &str,
        command: impl FnOnce([u8; 32]) -> AccessCommand,
    ) -> Result<KeyView, ApiError> {
        let secret = Secret::random().ok_or_else(|| ApiError::internal("this host has no random numbers"))?;
        let command = command(secret.hash()).into();
        try_out(&self.0, &*self.state().await, [&command])?;
        let authority = web_authority::certificate(&self.0).await?;
        self.propose(command).await?;
        Ok(KeyView { user: named(&self.applied(), name)?, key: Key::new(secret, &authority).to_string() })
    }

    async fn port_of(&self, state: &ClusterState, node: &Node) -> PortView {
        let (address, shut) = match state.level {
            ..USERS_SINCE => (None, Some("some nodes run a version that knows no users".to_owned())),
            _ => match forward::ask(&self.0, node.id, ask::Port).await {
                Some(Ok(address)) => (Some(address), None),
                Some(Err(error)) => (None, Some(error.0)),
                None => (None, Some("the node does not respond".to_owned())),
            },
        };
        let url = address.map(|mut address| {
            if address.ip().is_unspecified() {
                address.set_ip(node.address.ip());
            }
            format!("https://{address}")
        });
        PortView { node: node.name.clone(), url, shut }
    }
}
