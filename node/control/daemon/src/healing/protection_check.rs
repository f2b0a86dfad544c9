//! Refuses a user's change that would leave a protected VM unable to survive the loss of a host for good (ADR 0087).

use std::collections::BTreeMap;

use pollux_api::{ApiError, ErrorCode};
use pollux_http::protection_override::allows_unprotected;
use pollux_state::{
    ClusterState, Command,
    id::{OpId, VmId},
    placement::HostFacts,
};

use crate::{name_list_format::format_names, services::HealingService, visibility};

/// The VMs that a change would expose, each with the reason.
pub(crate) type Exposed = BTreeMap<VmId, String>;

impl HealingService {
    /// Proposes a user's command, unless it exposes a protected VM. Returns the proposal's ID.
    pub(crate) async fn propose_if_safe(&self, command: Command) -> Result<OpId, ApiError> {
        let state = self.cluster.applied();
        let planned = self.cluster.dry_run(&state, [&command])?;
        if !planned.may_expose_vms(&state) {
            return Ok(self.cluster.propose(command).await?.0);
        }
        let facts = self.lasting_facts(&planned).await;

        let _turn = self.take_turn().await;
        let before = self.cluster.applied();
        let after = self.cluster.dry_run(&before, [&command])?;
        check_exposed(&after, &newly_exposed(&before, &after, facts).await?)?;
        Ok(self.cluster.propose(command).await?.0)
    }

    /// Refuses a change from `before` to `after` that exposes a protected VM.
    pub(crate) async fn check_safe(&self, before: &ClusterState, after: &ClusterState) -> Result<(), ApiError> {
        check_exposed(after, &self.exposed_by(before, after).await?)
    }

    /// The VMs that a change from `before` to `after` would expose.
    pub(crate) async fn exposed_by(&self, before: &ClusterState, after: &ClusterState) -> Result<Exposed, ApiError> {
        if !after.may_expose_vms(before) {
            return Ok(Exposed::new());
        }
        newly_exposed(before, after, self.lasting_facts(after).await).await
    }

    /// What the hosts lack. One that is away is taken to have everything, so that a reboot makes no command fail.
    async fn lasting_facts(&self, state: &ClusterState) -> HostFacts {
        let facts = self.ask_hosts(state, &self.cluster.down_nodes().await).await;
        HostFacts { unmet: facts.unmet, ..HostFacts::default() }
    }
}

async fn newly_exposed(before: &ClusterState, after: &ClusterState, facts: HostFacts) -> Result<Exposed, ApiError> {
    let before = before.clone();
    let after = after.clone();
    pollux_http::blocking(move || after.newly_exposed_vms(&before, &facts)).await
}

/// Refuses to expose these VMs of `state`, unless the request allows it. Nobody may expose another team's VM.
pub(crate) fn check_exposed(state: &ClusterState, exposed: &Exposed) -> Result<(), ApiError> {
    let Some(is_allowed) = allows_unprotected() else { return Ok(()) };
    let vms: Vec<_> = exposed.keys().filter_map(|id| state.vms.get(id)).collect();
    if !vms.iter().all(|vm| visibility::vm(vm)) {
        let message = "this would take what a protected VM of another team needs to survive the loss of a host";
        return Err(ApiError::new(ErrorCode::PermissionDenied, message)
            .hint("nothing was changed; choose another node or less memory, or ask a user without limits"));
    }
    let Some(first) = vms.first().filter(|_| !is_allowed) else { return Ok(()) };

    let names = format_names("VM", vms.iter().map(|vm| vm.spec.name.as_str()));
    let message = format!("{names} would not survive the loss of a host: {}", exposed[&first.id]);
    let hint = format!(
        "nothing was changed; to do it anyway, add --allow-unprotected. If VM {0} needs no protection: \
         `pollux vm protect {0} none`",
        first.spec.name
    );
    let error = ApiError::new(ErrorCode::ProtectionAtRisk, message).hint(hint);
    Err(vms.iter().fold(error, |error, vm| error.vm(&vm.spec.name)))
}
