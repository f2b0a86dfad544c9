//! The fields that choose pools.

use pollux_api::{PoolState, PoolView};
use pollux_display::units::bytes;

use crate::{action_dialog::WebUiAction, cluster_view_model::ClusterOverview, form_field::FormInputKind};

/// A choice of the usable ones among `pools`, after an empty option if `none` labels one.
pub(super) fn pool_choice<'a>(none: Option<&str>, pools: impl Iterator<Item = &'a PoolView>) -> FormInputKind {
    let option = |pool: &PoolView| {
        let free = pool.free_bytes.map(|free| format!(" ({} free)", bytes(free))).unwrap_or_default();
        (pool.place.clone(), format!("{}{free}", pool.place))
    };
    let usable = pools.filter(|pool| pool.state == PoolState::Ready).map(option);
    FormInputKind::Choice(none.map(|label| (String::new(), label.to_owned())).into_iter().chain(usable).collect())
}

/// Adds the pools of a new volume's replicas, with `preselected` chosen. `automatic` says what happens without any.
pub(super) fn with_pools(
    mut action: WebUiAction,
    overview: &ClusterOverview,
    automatic: &str,
    preselected: &[&str],
) -> WebUiAction {
    let fields = [("Pool", automatic), ("Second replica", "—"), ("Third replica", "—")];
    for (index, (label, none)) in fields.into_iter().enumerate().take(preselected.len().max(2)) {
        let choice = pool_choice(Some(none), overview.pools.iter());
        action = action.field(label, "pools[]", " --pool ", choice.preselect(preselected.get(index).unwrap_or(&"")));
    }
    action
}
