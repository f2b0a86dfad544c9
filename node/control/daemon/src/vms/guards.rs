//! API handlers for the guards of NICs and for reserved IP addresses, and the problem of guards that only count.

use std::collections::BTreeSet;

use pollux_api::{
    ApiError, DecideGuards, ErrorCode, GuardDropView, GuardView, Problem, ProblemCode, ReservedIps, SetNicGuard, VmView,
};
use pollux_state::{
    ClusterState, Command, UnixMs, VmCommand,
    feature_level::GUARDS_SINCE,
    ip_claims::ReservedIp,
    nic_guard::{GuardMode, format_ip, parse_ip},
    vlan,
    vm::{HotpluggableDevice, Nic, Vm},
};

use crate::{
    name_list_format::format_names,
    name_lookup::find_vm,
    peers::status_queries::StatusQuery,
    services::VmService,
    visibility,
    vms::{
        device_resolution::find_nic,
        nic_conversions::{guard_change_from_api, guard_mode_from_api, parse_all, parse_mac},
    },
};

impl VmService {
    pub(crate) async fn set_nic_guard(&self, name: &str, mac: &str, request: SetNicGuard) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        if request == SetNicGuard::default() {
            return Err(ApiError::invalid("give `guard`, `allow`, `deny`, `add_ips` or `remove_ips`").vm(name));
        }
        let change = Box::new(guard_change_from_api(&request)?);
        if let HotpluggableDevice::Nic(mut nic) = find_nic(vm, mac)? {
            nic.guard.ips.extend(&change.add_ips);
            self.check_addresses_unused(&state, &vm.spec.nics, &[nic]).await?;
        }
        self.cluster.propose(VmCommand::ChangeNicGuard { vm: vm.id, mac: parse_mac(mac)?, change }.into()).await?;
        self.vm_view_by_name(name).await
    }

    /// Refuses a limited user's declaration of an address that another team's guest reports as its own: that guest
    /// would be cut off. The log knows only the declared ones. `old` are the VM's NICs before the change.
    pub(crate) async fn check_addresses_unused(
        &self,
        state: &ClusterState,
        old: &[Nic],
        new: &[Nic],
    ) -> Result<(), ApiError> {
        let known: Vec<_> = old.iter().flat_map(Nic::ip_claims).collect();
        for claim in new.iter().flat_map(Nic::ip_claims).filter(|claim| !known.contains(claim)) {
            let is_neighbor = |vm: &&Vm| !visibility::vm(vm) && vm.spec.connected_nics().any(|nic| claim.concerns(nic));
            let statuses = StatusQuery::of_vms(state.vms.values().filter(is_neighbor)).send(&self.peers).await;
            let address = format_ip(claim.ip);
            if statuses.values().filter_map(|status| status.addresses.as_ref()).any(|used| used.contains(&address)) {
                let message = format!("a VM of another team uses {address} on that network");
                return Err(ApiError::new(ErrorCode::PermissionDenied, message)
                    .hint("nothing was changed; choose another address, or ask a user without limits"));
            }
        }
        Ok(())
    }

    pub(crate) async fn guard(&self) -> Result<GuardView, ApiError> {
        let state = self.cluster.applied();
        let drops = self.guard_drops(state.vms.values()).await;
        let mut undecided: Vec<String> = state.vms_with_undecided_guards().map(|vm| vm.spec.name.clone()).collect();
        undecided.sort_unstable();
        Ok(GuardView { undecided, drops, reserved: reserved_views(&state) })
    }

    /// Turns every guard that only counts on or off. Without `force`, it does not silence a guest that has been seen
    /// to need an exception.
    pub(crate) async fn decide_guards(&self, request: DecideGuards) -> Result<GuardView, ApiError> {
        let state = self.cluster.current_state().await;
        let mode = guard_mode_from_api(request.guard);
        if mode == GuardMode::On && !request.force {
            if let Some(ms) = state.first_count_ms_left(self.cluster.wall.now()) {
                let message = "the guards have counted for less than an hour since the upgrade, and may have missed \
                               a guest that needs an exception";
                let hint = format!("nothing was changed; try again in {} min, or add --force", ms.div_ceil(60_000));
                return Err(ApiError::new(ErrorCode::FailedPrecondition, message).hint(hint));
            }
            let statuses = StatusQuery::of_vms(state.vms_with_undecided_guards()).send(&self.peers).await;
            let is_unknown = |vm: &&Vm| vm.phase.owner().is_some() && !statuses.contains_key(&vm.id);
            if let Some(vm) = state.vms_with_undecided_guards().find(is_unknown) {
                let message = format!("the host of VM {} does not say what its guards would drop", vm.spec.name);
                let error = ApiError::new(ErrorCode::FailedPrecondition, message).vm(&vm.spec.name);
                return Err(error.hint("nothing was changed; try again, or add --force"));
            }
            let drops: Vec<_> = statuses.into_values().flat_map(|status| status.guard_drops).collect();
            let affected: BTreeSet<&str> =
                drops.iter().filter(|drop| !drop.dropped).map(|drop| drop.vm.as_str()).collect();
            if !affected.is_empty() {
                let message = format!("the guards would drop frames of {}", format_names("VM", affected));
                return Err(ApiError::new(ErrorCode::FailedPrecondition, message).hint(
                    "nothing was changed; `pollux guard show` lists those frames, with the commands that allow them. \
                     To drop them, add --force",
                ));
            }
        }
        self.cluster.propose(Command::DecideGuards { mode }).await?;
        self.guard().await
    }

    pub(crate) async fn reserve_ips(&self, request: ReservedIps) -> Result<GuardView, ApiError> {
        let reserve = reserved_from_api(&request)?;
        let state = self.cluster.current_state().await;
        let command = Command::ReserveIps { reserve: reserve.clone(), release: BTreeSet::new() };
        self.cluster.dry_run(&state, [&command])?;
        reserve.first().map_or(Ok(()), |reserved| check_bridge_known(&state, &reserved.bridge))?;
        self.cluster.propose(command).await?;
        self.guard().await
    }

    pub(crate) async fn release_ips(&self, request: ReservedIps) -> Result<GuardView, ApiError> {
        let release = reserved_from_api(&request)?;
        self.cluster.propose(Command::ReserveIps { reserve: BTreeSet::new(), release }).await?;
        self.guard().await
    }

    /// Asks the hosts of these VMs for the findings of their guards.
    async fn guard_drops<'a>(&self, vms: impl Iterator<Item = &'a Vm>) -> Vec<GuardDropView> {
        let statuses = StatusQuery::of_vms(vms).send(&self.peers).await;
        statuses.into_values().flat_map(|status| status.guard_drops).collect()
    }
}

/// The problem of guards that only count. Nobody can decide before all nodes are upgraded, and have counted for a while.
pub(crate) fn undecided_problem(state: &ClusterState, now: UnixMs) -> Option<Problem> {
    let names: Vec<&str> = state.vms_with_undecided_guards().map(|vm| vm.spec.name.as_str()).collect();
    if names.is_empty() || state.level < GUARDS_SINCE || state.first_count_ms_left(now).is_some() {
        return None;
    }
    let vms = format_names("VM", names.iter().copied());
    let what = format!("{vms} can pose as other machines: the guard only counts forged frames");
    let todo = "turn the guards on with `pollux guard decide on`; it first checks that no running guest needs an \
                exception";
    Some(Problem::new(ProblemCode::GuardUndecided, what, todo).vms(names))
}

/// Refuses a mistyped bridge, on which a reservation would protect nothing.
fn check_bridge_known(state: &ClusterState, bridge: &str) -> Result<(), ApiError> {
    let of_hosts = state.hosts().flat_map(|host| &host.capabilities.bridges);
    let of_vms = state.vms.values().flat_map(|vm| &vm.spec.nics).map(|nic| &nic.bridge);
    if of_hosts.chain(of_vms).any(|known| known == bridge) {
        return Ok(());
    }
    Err(ApiError::invalid(format!("no host has reported a bridge {bridge}, and no VM uses it")).hint(
        "nothing was changed; check its name with `pollux node show NODE`. If it is new, give a VM a NIC there first",
    ))
}

fn reserved_from_api(ReservedIps { network, ips }: &ReservedIps) -> Result<BTreeSet<ReservedIp>, ApiError> {
    if ips.is_empty() {
        return Err(ApiError::invalid("give at least one IP address"));
    }
    let (bridge, vlan) = match network.split_once(',') {
        None => (network.as_str(), None),
        Some((bridge, option)) => {
            let invalid =
                || ApiError::invalid("invalid network; give BRIDGE or BRIDGE,vlan=ID, with an ID of 1 to 4094");
            (bridge, Some(option.strip_prefix("vlan=").and_then(|id| vlan::parse(id).ok()).ok_or_else(invalid)?))
        }
    };
    parse_all(ips, |ip| Ok(ReservedIp { bridge: bridge.to_owned(), vlan, ip: parse_ip(ip)? }))
}

fn reserved_views(state: &ClusterState) -> Vec<ReservedIps> {
    let mut views: Vec<ReservedIps> = Vec::new();
    // They are sorted by network.
    for reserved in state.reserved_ips.iter() {
        let network = reserved.network();
        let ip = format_ip(reserved.ip);
        match views.last_mut().filter(|view| view.network == network) {
            Some(view) => view.ips.push(ip),
            None => views.push(ReservedIps { network, ips: vec![ip] }),
        }
    }
    views
}
