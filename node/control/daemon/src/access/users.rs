//! API handlers for users.

use futures::future::join_all;
use pollux_api::{
    AddUser, ApiError, HttpsEndpointView, IssuedUserKeyView, RemoteAccessView, SetUserRole, UserRole, UserView,
};
use pollux_auth::{ApiKeySecret, ApiKeyWithCaPin};
use pollux_http::{Users, caller};
use pollux_state::{
    AccessCommand, ClusterState, Refusal,
    access::{AccessRole, User},
    access_scope::AccessScope,
    feature_level::USERS_SINCE,
    invalid_setting::InvalidSetting,
    node::Node,
};

use crate::{
    access::https_ca, api_errors::refusal_error, cluster_handle::DownNodes, peers::rpc::ask, services::AccessService,
};

pub(super) const fn role_from_api(role: UserRole) -> AccessRole {
    match role {
        UserRole::Viewer => AccessRole::Viewer,
        UserRole::Operator => AccessRole::Operator,
        UserRole::Admin => AccessRole::Admin,
    }
}

pub(super) const fn role_view(role: AccessRole) -> UserRole {
    match role {
        AccessRole::Viewer => UserRole::Viewer,
        AccessRole::Operator => UserRole::Operator,
        AccessRole::Admin => UserRole::Admin,
    }
}

/// Parses a user's limits. It keeps the order of the tags, since the first is the default.
fn scope_from_api(tags: &[String], networks: &[String]) -> Result<AccessScope, ApiError> {
    let networks = networks
        .iter()
        .map(|network| network.trim().parse().map_err(|error: InvalidSetting| refusal_error(&error.into())));
    Ok(AccessScope {
        tags: tags.iter().map(|tag| tag.trim().to_lowercase()).collect(),
        networks: networks.collect::<Result<_, _>>()?,
    })
}

/// The scope of a new role. `all_networks` is the user's word that it needs no limit to networks.
pub(super) fn chosen_scope(
    role: UserRole,
    tags: &[String],
    networks: &[String],
    all_networks: bool,
) -> Result<AccessScope, ApiError> {
    if all_networks && !networks.is_empty() {
        return Err(ApiError::invalid("give either some networks or all networks, not both"));
    }
    if reaches_other_teams(role, tags, networks) && !all_networks {
        let message = format!("an {role} who is limited to tags could still join the networks of other teams");
        return Err(ApiError::invalid(message).hint(
            "nothing was changed; name the role's networks, as in `--net br0,vlan=20`, or allow all with `--all-networks`",
        ));
    }
    scope_from_api(tags, networks)
}

/// True for a role that belongs to a team, and can connect that team's VMs to any network.
fn reaches_other_teams(role: UserRole, tags: &[String], networks: &[String]) -> bool {
    role != UserRole::Viewer && !tags.is_empty() && networks.is_empty()
}

pub(super) fn network_views(scope: &AccessScope) -> Vec<String> {
    scope.networks.iter().map(ToString::to_string).collect()
}

pub(super) fn view((name, user): (&String, &User)) -> UserView {
    UserView {
        name: name.clone(),
        role: role_view(user.role),
        key_since: user.key_issued_at,
        tags: user.scope.tags.clone(),
        networks: network_views(&user.scope),
        single_sign_on: user.provider_subject.is_some(),
    }
}

fn find_user(state: &ClusterState, name: &str) -> Result<UserView, ApiError> {
    state.access.users.get_key_value(name).map(view).ok_or_else(|| refusal_error(&Refusal::NoSuchUser(name.to_owned())))
}

impl Users for AccessService {
    /// Tells a client how to reach the cluster: each host's HTTPS address, and the CA certificate to trust.
    async fn access(&self) -> Result<RemoteAccessView, ApiError> {
        let state = self.cluster.applied();
        let down = self.cluster.down_nodes().await;
        let mut ports = join_all(state.hosts().map(|node| self.https_endpoint(&state, node, &down))).await;
        ports.sort_by(|one, other| one.node.cmp(&other.node));
        // The certificate is empty until the cluster first needs it.
        let authority = Some(&state.access.ca_certificate[..]).filter(|certificate| !certificate.is_empty());
        let certificate = authority.map(pollux_auth::pem);
        let fingerprint = authority.map(pollux_auth::fingerprint);
        Ok(RemoteAccessView { caller: caller::current(), certificate, fingerprint, ports })
    }

    async fn access_for_browsers(&self) -> Result<RemoteAccessView, ApiError> {
        let mut access = self.access().await?;
        if access.certificate.is_some() {
            let certificate = Box::pin(https_ca::constrained_certificate(&self.ca_key)).await?;
            access.certificate = Some(pollux_auth::pem(&certificate));
            access.fingerprint = Some(pollux_auth::fingerprint(&certificate));
        }
        Ok(access)
    }

    async fn users(&self) -> Result<Vec<UserView>, ApiError> {
        Ok(self.cluster.applied().access.users.iter().map(view).collect())
    }

    async fn add_user(
        &self,
        AddUser { name, role, tags, networks, all_networks }: AddUser,
    ) -> Result<IssuedUserKeyView, ApiError> {
        let scope = chosen_scope(role, &tags, &networks, all_networks)?;
        // The scope limits a user to some tags and networks. `None` means no limits.
        let scope = if scope.is_unlimited() { None } else { Some(Box::new(scope)) };
        self.issue_key(&name, |key| AccessCommand::AddUser {
            name: name.clone(),
            role: role_from_api(role),
            key,
            scope,
        })
        .await
    }

    async fn set_user(
        &self,
        name: &str,
        SetUserRole { role, tags, networks }: SetUserRole,
    ) -> Result<UserView, ApiError> {
        let old = find_user(&*self.cluster.current_state().await, name)?;
        let changes_scope = tags.is_some() || networks.is_some();
        if role.is_none() && !changes_scope {
            return Err(ApiError::invalid("give `role`, `tags` or `networks`"));
        }

        // A user who has been given all networks keeps them.
        let all_networks =
            networks.as_ref().map_or_else(|| reaches_other_teams(old.role, &old.tags, &old.networks), Vec::is_empty);
        let role = role.unwrap_or(old.role);
        let scope = chosen_scope(role, &tags.unwrap_or(old.tags), &networks.unwrap_or(old.networks), all_networks)?;
        let role = role_from_api(role);
        // `None` keeps the user's limits. The entry sets tags and networks together, so an omitted one is filled in
        // above.
        let scope = if changes_scope { Some(Box::new(scope)) } else { None };
        self.cluster.propose(AccessCommand::SetRole { name: name.to_owned(), role, scope }.into()).await?;
        find_user(&self.cluster.applied(), name)
    }

    async fn replace_key(&self, name: &str) -> Result<IssuedUserKeyView, ApiError> {
        self.issue_key(name, |key| AccessCommand::SetKey { name: name.to_owned(), key }).await
    }

    async fn remove_user(&self, name: &str) -> Result<UserView, ApiError> {
        let user = find_user(&*self.cluster.current_state().await, name)?;
        self.cluster.propose(AccessCommand::RemoveUser { name: name.to_owned() }.into()).await?;
        Ok(user)
    }
}

impl AccessService {
    /// Generates a key. `command` gets only its hash; only the caller sees the secret.
    async fn issue_key(
        &self,
        name: &str,
        command: impl FnOnce([u8; 32]) -> AccessCommand,
    ) -> Result<IssuedUserKeyView, ApiError> {
        let secret =
            ApiKeySecret::random().ok_or_else(|| ApiError::internal("this host cannot generate random numbers"))?;
        let command = command(secret.hash()).into();
        // Getting the CA certificate may commit an entry, which a command that will be refused should not cause.
        self.cluster.dry_run(&*self.cluster.current_state().await, [&command])?;

        let authority = https_ca::certificate(&self.ca_key).await?;
        self.cluster.propose(command).await?;
        Ok(IssuedUserKeyView {
            user: find_user(&self.cluster.applied(), name)?,
            // The key also identifies the CA, so that a client can verify a node before it sends the secret.
            key: ApiKeyWithCaPin::new(secret, &authority).to_string(),
        })
    }

    /// The URL of a node's HTTPS API or, in `shut`, the reason why it has none.
    async fn https_endpoint(&self, state: &ClusterState, node: &Node, down: &DownNodes) -> HttpsEndpointView {
        let (address, shut) = match state.level {
            ..USERS_SINCE => (None, Some("some nodes run a version that does not support users".to_owned())),
            _ => match self.peers.query_unless_down(node.id, down, ask::HttpsAddress).await {
                Some(Ok(address)) => (Some(address), None),
                Some(Err(error)) => (None, Some(error.0)),
                None => (None, Some("the node does not respond".to_owned())),
            },
        };
        let url = address.map(|mut address| {
            // The node listens on all its addresses. A URL needs a specific one.
            if address.ip().is_unspecified() {
                address.set_ip(node.address.ip());
            }
            format!("https://{address}")
        });
        HttpsEndpointView { node: node.name.clone(), url, shut }
    }
}
