//! Converts NICs and their guards between the API and the cluster state.

use std::collections::BTreeSet;

use pollux_api::{ApiError, CreateNic, NicGuardView, NicView, SetNicGuard, UserView};
use pollux_http::caller;
use pollux_state::{
    ClusterState,
    feature_level::GUARDS_SINCE,
    id::MacAddr,
    invalid_setting::InvalidSetting,
    limits::NIC_MTU_DEFAULT,
    nic_guard::{GuardMode, NicGuard, NicGuardChange, format_ip, parse_ip},
    vm::{Nic, NicModel},
};

use crate::{api_errors::refusal_error, services::VmService};

impl VmService {
    /// Builds a NIC from a request. The settings that it omits get their defaults.
    pub(crate) fn build_nic(&self, state: &ClusterState, config: CreateNic) -> Result<Nic, ApiError> {
        let mode = match config.guard.map_or_else(|| default_guard_mode(state), guard_mode_from_api) {
            // Counting spares a guest whose needs are unknown. A team's guest gets no such benefit of the doubt.
            GuardMode::Count if is_caller_limited() => default_guard_mode(state),
            mode @ (GuardMode::On | GuardMode::Count | GuardMode::Off) => mode,
        };
        let CreateNic { bridge, mac, mtu, vlan, trunk, model, allow, ips, guard: _ } = config.without_defaults();
        let allow = parse_all(&allow.unwrap_or_default(), str::parse)?;
        let ips = parse_all(&ips.unwrap_or_default(), parse_ip)?;
        let trunk = trunk.as_deref().map(str::parse).transpose();

        Ok(Nic {
            mac: mac.map_or_else(|| Ok(self.new_mac()), |mac| parse_mac(&mac))?,
            bridge,
            mtu: mtu.unwrap_or(NIC_MTU_DEFAULT),
            vlan,
            trunk: trunk.map_err(|error| ApiError::invalid(format!("invalid trunk: {error}")))?.unwrap_or_default(),
            disconnected: false,
            model: model.map(nic_model_from_api).unwrap_or_default(),
            guard: Box::new(NicGuard { mode, allow, ips }),
        })
    }

    /// A NIC like `original` for a clone, which has addresses of its own.
    pub(crate) fn cloned_nic(&self, original: &Nic) -> Nic {
        let mut guard = NicGuard { mode: default_guard_mode(&self.cluster.applied()), ..NicGuard::default() };
        // A user with limits could not have given it the original's exceptions.
        if !is_caller_limited() {
            guard.allow.clone_from(&original.guard.allow);
            if original.guard.mode == GuardMode::Off {
                guard.mode = GuardMode::Off;
            }
        }
        Nic { mac: self.new_mac(), guard: Box::new(guard), ..original.clone() }
    }
}

pub(crate) fn is_caller_limited() -> bool {
    caller::current().as_ref().is_some_and(UserView::is_limited)
}

/// The mode of a new NIC's guard. While a node could not enforce it, the NIC joins those that wait for a decision.
fn default_guard_mode(state: &ClusterState) -> GuardMode {
    if state.level >= GUARDS_SINCE { GuardMode::On } else { GuardMode::Count }
}

pub(crate) fn nic_view(state: &ClusterState, nic: &Nic) -> NicView {
    let trunk = if nic.trunk.is_empty() { None } else { Some(nic.trunk.to_string()) };
    let model = match nic.model {
        NicModel::Virtio => pollux_api::NicModel::Virtio,
        NicModel::E1000e => pollux_api::NicModel::E1000e,
    };
    // Older nodes reject a definition that mentions a guard.
    let guard = (state.level >= GUARDS_SINCE).then(|| guard_view(&nic.guard));
    NicView { mac: nic.mac.to_string(), bridge: nic.bridge.clone(), mtu: nic.mtu, vlan: nic.vlan, trunk, model, guard }
}

fn guard_view(guard: &NicGuard) -> NicGuardView {
    let mode = guard_mode_to_api(guard.mode);
    let allow = guard.allow.iter().map(ToString::to_string).collect();
    NicGuardView { mode, allow, ips: guard.ips.iter().copied().map(format_ip).collect() }
}

const fn nic_model_from_api(model: pollux_api::NicModel) -> NicModel {
    match model {
        pollux_api::NicModel::Virtio => NicModel::Virtio,
        pollux_api::NicModel::E1000e => NicModel::E1000e,
    }
}

const fn guard_mode_to_api(mode: GuardMode) -> pollux_api::GuardMode {
    match mode {
        GuardMode::On => pollux_api::GuardMode::On,
        GuardMode::Count => pollux_api::GuardMode::Count,
        GuardMode::Off => pollux_api::GuardMode::Off,
    }
}

pub(crate) const fn guard_mode_from_api(mode: pollux_api::GuardMode) -> GuardMode {
    match mode {
        pollux_api::GuardMode::On => GuardMode::On,
        pollux_api::GuardMode::Count => GuardMode::Count,
        pollux_api::GuardMode::Off => GuardMode::Off,
    }
}

pub(crate) fn guard_change_from_api(request: &SetNicGuard) -> Result<NicGuardChange, ApiError> {
    Ok(NicGuardChange {
        mode: request.guard.map(guard_mode_from_api),
        allow: parse_all(&request.allow, str::parse)?,
        deny: parse_all(&request.deny, str::parse)?,
        add_ips: parse_all(&request.add_ips, parse_ip)?,
        remove_ips: parse_all(&request.remove_ips, parse_ip)?,
    })
}

pub(crate) fn parse_mac(text: &str) -> Result<MacAddr, ApiError> {
    let wrong = |_| ApiError::invalid(format!("{text} is not an Ethernet address, such as 52:54:00:12:34:56"));
    text.parse().map_err(wrong)
}

pub(crate) fn parse_all<T: Ord>(
    texts: &[String],
    parse: impl Fn(&str) -> Result<T, InvalidSetting>,
) -> Result<BTreeSet<T>, ApiError> {
    texts.iter().map(|text| parse(text).map_err(|error| refusal_error(&error.into()))).collect()
}

/// Spells out the defaults in a NIC of a complete definition, which as a change would keep the current settings.
pub(crate) fn name_defaults(state: &ClusterState, nic: &mut CreateNic) {
    nic.vlan.get_or_insert_default();
    nic.trunk.get_or_insert_default();
    nic.model.get_or_insert_default();
    nic.allow.get_or_insert_default();
    nic.ips.get_or_insert_default();
    nic.guard.get_or_insert(guard_mode_to_api(default_guard_mode(state)));
}
