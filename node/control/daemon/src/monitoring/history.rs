//! Keeps a month of usage on three hosts, and gathers it for charts and for `vm why` (ADR 0079).

use std::{collections::BTreeSet, num::NonZeroUsize, time::Duration};

use futures::future::join_all;
use pollux_api::{
    ApiError, EventsQuery, HistoryRange, PlacementExplanationView, ResourceUsageSample, UsageHistoryView,
};
use pollux_history::{HistorySubject, Resolution, UsageMean, merge_copies, recent_bottleneck, worst_bottleneck};
use pollux_state::{
    ClusterState, UnixMs,
    feature_level::USAGE_HISTORY_SINCE,
    id::{NodeId, VmId},
    node::Node,
};

use super::usage_history::{SAMPLE_INTERVAL, UsageInterval};
use crate::{
    name_lookup::{find_host, find_vm},
    peers::rpc::ask,
    services::MonitoringService,
};

const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The time for which `vm why` reports the present wait, in milliseconds.
const RECENT_MS: u64 = 300_000;
/// The most events that are marked on a chart.
const EVENTS_MAX: NonZeroUsize = NonZeroUsize::new(200).expect("not zero");

/// Writes the history to this host's disk once a minute. Never returns.
pub(crate) async fn save_regularly(service: &MonitoringService) {
    let mut was_saved = true;
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        let saved = service.history.save().await;
        if was_saved && let Err(error) = &saved {
            tracing::warn!(%error, "cannot save the usage history; the charts rely on the copies of other hosts");
        }
        was_saved = saved.is_ok();
    }
}

/// The two hosts that keep copies of a host's samples, one of them in another rack if possible. Ranking them by a hash
/// spreads the copies evenly, and changes few of them when hosts come and go.
fn copy_holders(state: &ClusterState, origin: &Node) -> Vec<NodeId> {
    let is_candidate = |node: &&Node| node.id != origin.id && !state.recorded_availability.down.contains(&node.id);
    let mut ranked: Vec<&Node> = state.hosts().filter(is_candidate).collect();
    ranked.sort_by_cached_key(|node| {
        *blake3::hash([origin.id.0, node.id.0].map(u64::to_le_bytes).as_flattened()).as_bytes()
    });

    if let Some(other_rack) = ranked.iter().position(|node| !node.shares_rack_with(origin)) {
        ranked[..=other_rack].rotate_right(1);
    }
    ranked.iter().take(2).map(|node| node.id).collect()
}

/// The stored periods as samples, but for those of which finer samples exist.
fn combine(
    periods: &[UsageMean],
    resolution: Resolution,
    mut finer: Vec<ResourceUsageSample>,
    now: UnixMs,
) -> Vec<ResourceUsageSample> {
    let covered: BTreeSet<u64> = finer.iter().map(|sample| resolution.period_of(sample.at)).collect();
    for period in periods.iter().filter(|period| !covered.contains(&period.at)) {
        finer.push(period.to_sample(now.min(period.at + resolution.step_ms())));
    }
    finer.sort_by_key(|sample| sample.at);
    finer
}

impl MonitoringService {
    /// Adds this host's latest usage to its own history, and to that of two other hosts. Those may have to show it
    /// after this one has died.
    pub(super) async fn record_history(&self, interval: &UsageInterval) {
        let state = self.cluster.applied();
        let Some(me) = state.nodes.get(&self.cluster.identity.node()).filter(|me| !me.witness) else { return };
        let mean = |sample| UsageMean::of_sample(sample, SAMPLE_INTERVAL.as_secs_f32());
        let mut samples = vec![(HistorySubject::Host(me.id), mean(&interval.host))];
        samples.extend(interval.vms.iter().map(|(vm, sample)| (HistorySubject::Vm(*vm), mean(sample))));
        self.history.add(&samples);

        if state.level >= USAGE_HISTORY_SINCE {
            let send = |node| self.peers.query(node, ask::StoreUsage(samples.clone()));
            // A copy that misses a sample is only a little less complete.
            join_all(copy_holders(&state, me).into_iter().map(send)).await;
        }
    }

    /// What this host has of a series. A file that cannot be read is like a host that does not respond.
    pub(crate) async fn local_history(
        &self,
        subject: HistorySubject,
        resolution: Resolution,
        since: u64,
    ) -> Vec<UsageMean> {
        self.history.read(subject, resolution, since).await.unwrap_or_default()
    }

    /// The hosts that can be expected to answer.
    pub(super) async fn responsive_hosts<'a>(&self, state: &'a ClusterState) -> Vec<&'a Node> {
        let down = self.cluster.down_nodes().await;
        state.hosts().filter(|node| !down.contains(&node.id)).collect()
    }

    /// A VM's samples of the last hour that hosts have in memory, oldest first. It may have run on any of them.
    pub(super) async fn recent_vm_samples(&self, state: &ClusterState, vm: VmId) -> Vec<ResourceUsageSample> {
        let hosts = self.responsive_hosts(state).await;
        let responses = join_all(hosts.iter().map(|node| self.peers.query(node.id, ask::UsageHistory(Some(vm))))).await;
        let mut all: Vec<ResourceUsageSample> = responses.into_iter().flatten().flatten().collect();
        all.sort_by_key(|sample| sample.at);
        all
    }

    /// The periods of a range, from all hosts. `created` excludes those of an earlier cluster's object with that ID.
    async fn stored_periods(&self, subject: HistorySubject, range: HistoryRange, created: UnixMs) -> Vec<UsageMean> {
        let state = self.cluster.applied();
        let now = self.cluster.wall.now();
        let resolution = Resolution::of(range);
        let since = now.saturating_sub(range.length_ms()).max(resolution.period_of(created));
        if state.level < USAGE_HISTORY_SINCE {
            return self.local_history(subject, resolution, since).await;
        }

        let hosts = self.responsive_hosts(&state).await;
        let ask_host = |node: &&Node| self.peers.query(node.id, ask::StoredUsage(subject, resolution, since));
        let copies = join_all(hosts.iter().map(ask_host)).await.into_iter().flatten().flatten();
        // A host's clock may have been far ahead for a while.
        merge_copies(copies.filter(|period| period.at <= now + resolution.step_ms()))
    }

    pub(super) async fn vm_history_view(&self, name: &str, range: HistoryRange) -> Result<UsageHistoryView, ApiError> {
        let state = self.cluster.applied();
        let vm = find_vm(&state, name)?;
        let finer = async {
            if range == HistoryRange::Hour { self.recent_vm_samples(&state, vm.id).await } else { Vec::new() }
        };
        let (periods, finer) =
            tokio::join!(self.stored_periods(HistorySubject::Vm(vm.id), range, vm.created_at), finer);

        let events = EventsQuery { vm: Some(name.to_owned()), with_volumes: true, ..EventsQuery::default() };
        let view = self.history_view(range, &periods, finer, events).await?;
        Ok(UsageHistoryView { worst: worst_bottleneck(&view.samples), ..view })
    }

    pub(super) async fn host_history_view(
        &self,
        name: &str,
        range: HistoryRange,
    ) -> Result<UsageHistoryView, ApiError> {
        let state = self.cluster.applied();
        let host = find_host(&state, name)?;
        let finer = async {
            let is_useful = range == HistoryRange::Hour && !self.cluster.down_nodes().await.contains(&host.id);
            if is_useful { self.peers.query(host.id, ask::UsageHistory(None)).await } else { None }
        };
        let (periods, finer) = tokio::join!(self.stored_periods(HistorySubject::Host(host.id), range, 0), finer);

        let events = EventsQuery { node: Some(name.to_owned()), ..EventsQuery::default() };
        self.history_view(range, &periods, finer.unwrap_or_default(), events).await
    }

    async fn history_view(
        &self,
        range: HistoryRange,
        periods: &[UsageMean],
        finer: Vec<ResourceUsageSample>,
        events: EventsQuery,
    ) -> Result<UsageHistoryView, ApiError> {
        let to = self.cluster.wall.now();
        let from = to.saturating_sub(range.length_ms());
        let resolution = Resolution::of(range);
        let mut samples = combine(periods, resolution, finer, to);
        samples.retain(|sample| sample.at >= from);

        let mut events = self.list_events(&EventsQuery { limit: Some(EVENTS_MAX), ..events }).await?.events;
        events.retain(|event| event.at >= from);
        Ok(UsageHistoryView { from, to, step_ms: resolution.step_ms(), samples, events, worst: None })
    }

    /// Adds what the VM's guest has waited for to an explanation.
    pub(crate) async fn add_waits(&self, why: PlacementExplanationView) -> PlacementExplanationView {
        let day = self.stored_periods(HistorySubject::Vm(VmId(why.vm.id)), HistoryRange::Day, why.vm.created).await;
        let now = self.cluster.wall.now();
        let recent = &day[day.partition_point(|minute| minute.at + RECENT_MS < now)..];
        let recent_wait = recent_bottleneck(recent, now);
        let worst_wait = worst_bottleneck(&combine(&day, Resolution::Minute, Vec::new(), now));
        PlacementExplanationView { recent_wait, worst_wait, ..why }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn sample(at: u64, cpu_percent: f64) -> ResourceUsageSample {
        ResourceUsageSample { at, cpu_percent, ..ResourceUsageSample::default() }
    }

    #[test]
    fn stored_minutes_fill_only_the_gaps_between_finer_samples() {
        let minutes = [0, 60_000, 120_000].map(|at| UsageMean::of_sample(&sample(at, 1.0), 60.0));
        let combined = combine(&minutes, Resolution::Minute, vec![sample(65_000, 2.0)], 130_000);
        assert_eq!(combined, [sample(60_000, 1.0), sample(65_000, 2.0), sample(130_000, 1.0)]);
    }

    #[test]
    fn copies_are_spread_over_live_hosts_and_leave_the_rack() {
        let mut state = crate::test_states::three_nodes();
        let model = state.nodes[&NodeId(1)].clone();
        for number in 1..=100 {
            let rack = Some(format!("rack-{}", number % 2));
            state.nodes.insert(NodeId(number), Node { id: NodeId(number), rack, ..model.clone() });
        }
        state.recorded_availability.down.insert(NodeId(7));

        let mut copies = BTreeMap::<NodeId, usize>::new();
        for origin in state.hosts() {
            let [first, second] = copy_holders(&state, origin)[..] else { panic!("not two copies") };
            assert!(!state.nodes[&first].shares_rack_with(origin) && ![first, origin.id].contains(&second));
            *copies.entry(first).or_default() += 1;
            *copies.entry(second).or_default() += 1;
        }
        assert!(!copies.contains_key(&NodeId(7)) && copies.values().all(|count| *count <= 8), "{copies:?}");
    }
}
