//! Changes of the cluster's settings, and of the number of a volume's replicas.

use std::collections::BTreeSet;

use pollux_api::{ApiError, ClusterSettingsView, ErrorCode, HealingView, SetClusterSettings, SetHaRestartMode};
use pollux_healing::replica_placement::ReplicaPlacer;
use pollux_state::{
    ClusterState, Command, UnixMs, VolumeCommand,
    ha_settings::HaRestartOverrides,
    limits::INITIAL_REPLICAS_MAX,
    settings::{REBUILD_AFTER_MS_DEFAULT, RebuildPolicy},
    volume::Volume,
};

use crate::{
    services::HealingService,
    vms::spec_conversions::{protection_from_api, protection_to_api},
};

pub(crate) fn view(state: &ClusterState, now: UnixMs) -> ClusterSettingsView {
    let rebuild_after_s = state.settings.rebuild_after_ms().map(|ms| ms / 1000);
    ClusterSettingsView {
        auto_rebuild: rebuild_after_s.is_some(),
        rebuild_after_s,
        auto_balance: state.settings.auto_balance,
        default_pool: state.settings.default_pool.clone(),
        default_protection: protection_to_api(state.settings.default_protection()),
        memory_overcommit_percent: Some(state.settings.memory_overcommit_percent()),
        healing: pause_view(state.ha_overrides, now),
        channels: state.notifications.channels.keys().cloned().collect(),
    }
}

pub(crate) fn pause_view(healing: HaRestartOverrides, now: UnixMs) -> HealingView {
    let later = |until: u64| Some(until).filter(|until| *until > now);
    let paused_until = later(healing.paused_until);
    let despite_storm_until = later(healing.despite_storm_until);
    HealingView { active: paused_until.is_none(), paused_until, despite_storm_until }
}

/// The entry for a request.
pub(crate) fn command(state: &ClusterState, request: &SetClusterSettings) -> Result<Command, ApiError> {
    let rebuild = match (request.auto_rebuild, request.rebuild_after_s) {
        (Some(false), Some(_)) => {
            return Err(ApiError::invalid("rebuilds cannot be off and have a delay; give one of the two"));
        }
        (Some(false), None) => Some(RebuildPolicy::Off),
        (_, Some(seconds)) => Some(RebuildPolicy::After(seconds.saturating_mul(1000))),
        // Turning rebuilds on without a delay keeps the current delay, if they have one.
        (Some(true), None) => {
            Some(RebuildPolicy::After(state.settings.rebuild_after_ms().unwrap_or(REBUILD_AFTER_MS_DEFAULT)))
        }
        (None, None) => None,
    };
    Ok(Command::ChangeSettings { rebuild, auto_balance: request.auto_balance })
}

impl HealingService {
    /// Pauses automatic restarts, or allows them although many nodes are unresponsive at once (a storm).
    pub(crate) async fn set_healing(&self, request: SetHaRestartMode) -> Result<HealingView, ApiError> {
        let now = self.cluster.wall.now();
        // The log stores deadlines. An omitted duration becomes 0, which ends that override.
        let until = |time: Option<u64>| time.map_or(0, |seconds| now.saturating_add(seconds.saturating_mul(1000)));
        let overrides = HaRestartOverrides {
            paused_until: until(request.pause_s),
            despite_storm_until: until(request.despite_storm_s),
        };
        self.cluster.propose(Command::SetHaOverrides { overrides }).await?;
        Ok(pause_view(overrides, now))
    }

    pub(crate) async fn settings(&self) -> Result<ClusterSettingsView, ApiError> {
        Ok(view(&self.cluster.applied(), self.cluster.wall.now()))
    }

    pub(crate) async fn set_settings(&self, request: SetClusterSettings) -> Result<ClusterSettingsView, ApiError> {
        let state = self.cluster.current_state().await;
        let mut commands = vec![command(&state, &request)?];
        if let Some(name) = request.default_pool {
            commands.push(Command::SetDefaultPool { name: Some(name).filter(|name| !name.is_empty()) });
        }
        if let Some(protection) = request.default_protection {
            commands.push(Command::SetDefaultProtection { protection: protection_from_api(protection) });
        }
        if let Some(percent) = request.memory_overcommit_percent {
            commands.push(Command::SetMemoryOvercommit { percent });
        }
        // A refusal of one setting must leave the others as they are.
        self.check_safe(&state, &self.cluster.dry_run(&state, &commands)?).await?;
        for command in commands {
            self.cluster.propose(command).await?;
        }
        self.settings().await
    }

    /// The entry that gives a volume so many replicas. Only a user can choose a replica to delete.
    pub(crate) async fn replica_count_command(
        &self,
        state: &ClusterState,
        volume: &Volume,
        wanted: u32,
    ) -> Result<Command, ApiError> {
        let name = &volume.name;
        let has = state.replica_count(volume);
        let wanted = wanted as usize;
        if !(1..=INITIAL_REPLICAS_MAX).contains(&wanted) {
            return Err(ApiError::invalid(format!("replicas: {wanted}; give 1 to {INITIAL_REPLICAS_MAX}")).volume(name));
        }
        if wanted < has {
            let hint = format!(
                "nothing was changed; choose the one to delete: `pollux volume replica remove {name} NODE:POOL`"
            );
            return Err(ApiError::new(ErrorCode::DataLossRisk, format!("volume {name} has {has} replicas"))
                .volume(name)
                .hint(hint));
        }

        let mut seen = self.observations(&self.cluster.health().await);
        let reports = self.pool_reports(state, &seen).await;
        self.add_storage_observations(state, &reports, &mut seen).await;

        let mut placer = ReplicaPlacer::new(state, &seen);
        let mut pools = BTreeSet::new();
        for _ in has..wanted {
            // The new replica replaces no other (`None`), and no node is avoided as busy.
            let pool = placer.choose(volume, None, |_| false).map_err(|why| {
                ApiError::new(ErrorCode::NoEligibleNode, format!("volume {name} cannot have {wanted} replicas: {why}"))
                    .volume(name)
                    .hint("nothing was changed; see `pollux pool list`")
            })?;
            // The next choice must count this replica's node and space as taken.
            placer.assign(volume, pool.id);
            pools.insert(pool.id);
        }
        // With `version`, the log refuses the entry if the replicas have changed since these pools were chosen.
        Ok(VolumeCommand::SetReplicaCount { volume: volume.id, pools, version: volume.set_version }.into())
    }
}
