//! The lists that grow with the cluster: VMs, volumes and events. Their views are built outside the runtime.

use std::{num::NonZeroUsize, time::Duration};

use pollux_api::{ApiError, ErrorCode, EventView, EventsQuery, EventsView, ListQuery, SearchWords, VmView, VolumeView};
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::blocking;
use pollux_state::{ClusterState, event::ClusterEvent, id::NodeId};

use crate::{
    cluster_handle::READ_MS_MAX,
    healing::exposure::with_exposure,
    name_lookup::{find_node, find_vm},
    peers::{rpc::VmRuntimeStatus, status_queries::StatusQuery},
    services::{MonitoringService, VmService, VolumeService},
    storage,
    views::ApiViewBuilder,
    visibility,
};

impl VmService {
    /// One page of the VMs that the caller may see. The list grows with the cluster, so the work runs on blocking
    /// threads: the async runtime also serves heartbeats and guest traffic.
    pub(crate) async fn list_vms(&self, query: &ListQuery) -> Result<Vec<VmView>, ApiError> {
        let state = self.cluster.applied();
        let query = query.clone();
        let node = node_filter(&state, query.node.as_deref())?;

        let listed = state.clone();
        let (ids, status_query) = blocking(move || {
            PanicPoint::VmList.reach();
            let vms = listed.vms.values().filter(|vm| node.is_none_or(|node| vm.location() == node));
            let vms = vms
                .filter(|vm| visibility::vm(vm) && query.matches_tags(|tag| vm.spec.annotations().tags.contains(tag)));
            let page = query.page(vms, |vm| &vm.spec.name);
            (page.iter().map(|vm| vm.id).collect::<Vec<_>>(), StatusQuery::of_vms(page))
        })
        .await?;

        // Only a VM's node knows what its guest is doing. The nodes are asked about this page alone.
        let (mut live, exposed) = tokio::join!(status_query.send(&self.peers), self.healing.exposed_vms(&state, &ids));
        let exposed = exposed?;
        let consensus = self.cluster.consensus.status();
        blocking(move || {
            let builder = ApiViewBuilder { state: &state, consensus: &consensus, health: None };
            let vms = ids.iter().filter_map(|id| state.vms.get(id));
            let views = vms.map(|vm| {
                let status = live.remove(&vm.id).unwrap_or_else(|| VmRuntimeStatus::unreported(vm));
                with_exposure(builder.vm(vm, status), exposed.contains(&vm.id))
            });
            views.collect()
        })
        .await
    }
}

impl VolumeService {
    /// One page of the volumes that the caller may see. The list grows with the cluster, so the work runs on blocking
    /// threads: the async runtime also serves heartbeats and guest traffic.
    pub(crate) async fn list_volumes(&self, query: &ListQuery) -> Result<Vec<VolumeView>, ApiError> {
        let state = self.cluster.applied();
        let query = query.clone();
        let down = self.cluster.down_nodes().await;
        let node = node_filter(&state, query.node.as_deref())?;
        let listed = state.clone();
        // Nodes that are down are not asked for the status of their volumes: the list would wait for their timeout.
        let skipped = down.clone();
        let (ids, status_query) = blocking(move || {
            let volumes: Vec<_> = match node {
                Some(node) => listed.volumes_on(node).collect(),
                None => listed.volumes.values().collect(),
            };
            // A snapshot is stored as a volume, but has its own list.
            let volumes =
                volumes.into_iter().filter(|volume| volume.snapshot.is_none() && visibility::volume(&listed, volume));
            let volumes = volumes.filter(|volume| query.matches_tags(|tag| listed.tags_of(volume).contains(tag)));
            let page = query.page(volumes, |volume| &volume.name);
            (page.iter().map(|volume| volume.id).collect::<Vec<_>>(), StatusQuery::of_volumes(&listed, page, &skipped))
        })
        .await?;

        let live = status_query.send(&self.peers).await;
        blocking(move || {
            let volumes = ids.iter().filter_map(|id| state.volumes.get(id));
            volumes.map(|volume| storage::views::volume(&state, volume, &down, live.get(&volume.id))).collect()
        })
        .await
    }
}

impl MonitoringService {
    /// The events that match `query`. Its cursor, `after`, is the number of the last event that the client has seen.
    pub(crate) async fn list_events(&self, query: &EventsQuery) -> Result<EventsView, ApiError> {
        let mut state = self.cluster.applied();
        // This node may briefly lag the one that issued the cursor. One linearizable read distinguishes that from
        // another cluster's cursor, which would block until this cluster had as many events. Ordinary long polls skip
        // the read.
        if let Some(after) = query.after.filter(|after| *after > state.last_event)
            && self.cluster.consensus.linearizable_read(Duration::from_millis(READ_MS_MAX)).await.is_ok()
        {
            state = self.cluster.applied();
            if after > state.last_event {
                let message = format!("event {after} does not exist: the newest event is {}", state.last_event);
                return Err(ApiError::new(ErrorCode::FailedPrecondition, message)
                    .hint("the cursor belongs to another cluster; start without one"));
            }
        }
        let query = query.clone();
        let consensus = self.cluster.consensus.status();
        blocking(move || {
            let builder = ApiViewBuilder { state: &state, consensus: &consensus, health: None };
            select_events(&state, &query, |event| builder.event(event))
        })
        .await?
    }
}

fn node_filter(state: &ClusterState, name: Option<&str>) -> Result<Option<NodeId>, ApiError> {
    name.map(|name| Ok(find_node(state, name)?.id)).transpose()
}

/// One page of the events that match `query` and that the caller may see, with the cursor for the next page. Numbers
/// have no gaps, so the count of dropped events is known.
fn select_events(
    state: &ClusterState,
    query: &EventsQuery,
    view: impl Fn(&ClusterEvent) -> EventView,
) -> Result<EventsView, ApiError> {
    let node = node_filter(state, query.node.as_deref())?;
    let vm = query.vm.as_deref().map(|name| find_vm(state, name).map(|vm| vm.id)).transpose()?;
    let words = SearchWords::new(query.search.as_deref().unwrap_or_default());
    let after = query.after.unwrap_or_default();
    let limit = query.limit.map_or(usize::MAX, NonZeroUsize::get);
    let newest = query.before.map_or(state.last_event, |before| before.saturating_sub(1).min(state.last_event));

    let is_of_its_volume = |event: &ClusterEvent| {
        query.with_volumes
            && event.volume.and_then(|id| state.volumes.get(&id)).is_some_and(|volume| volume.attached_vm == vm)
    };
    let matching = state
        .events_after(after)
        .filter(|event| event.number <= newest)
        .filter(|event| {
            (node.is_none() || event.node == node) && (vm.is_none() || event.vm == vm || is_of_its_volume(event))
        })
        .filter(|event| visibility::event(state, event))
        .map(view)
        .filter(|event| words.matches(|| format!("{} {}", event.text, event.user.as_deref().unwrap_or_default())));

    // Without a cursor, the page ends with the newest events.
    let Some(after) = query.after else {
        let mut events: Vec<EventView> = matching.rev().take(limit).collect();
        events.reverse();
        return Ok(EventsView { cursor: newest, missed: 0, events });
    };

    let events: Vec<EventView> = matching.take(limit).collect();
    // More events may follow a full page. Otherwise the cursor also passes those that did not match.
    let cursor = match events.last() {
        Some(last) if events.len() == limit => last.number,
        _ => newest.max(after),
    };
    // The state keeps only the latest events. These were dropped before the client could read them.
    let missed = state.events.front().map_or(0, |oldest| oldest.number.saturating_sub(after).saturating_sub(1));
    Ok(EventsView { cursor, missed, events })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cursor, the missed events and the selected ones, in a cluster that has retained events 8 to 12.
    fn select(query: &EventsQuery) -> (u64, u64, Vec<u64>) {
        let mut state = ClusterState { last_event: 12, ..ClusterState::default() };
        for number in 8..=12 {
            let text = format!("number {number} is {}", if number % 2 == 0 { "even" } else { "odd" });
            let (node, vm, op, volume, user, notice) = Default::default();
            state.events.push_back(ClusterEvent { number, at: 0, node, vm, op, volume, user, text, notice });
        }
        let view = |event: &ClusterEvent| {
            let (node, vm, operation, user) = Default::default();
            EventView { number: event.number, at: 0, node, vm, operation, text: event.text.clone(), user }
        };
        let found = select_events(&state, query, view).unwrap();
        (found.cursor, found.missed, found.events.iter().map(|event| event.number).collect())
    }

    fn query(after: Option<u64>, before: Option<u64>, limit: usize, search: &str) -> EventsQuery {
        EventsQuery {
            after,
            before,
            limit: NonZeroUsize::new(limit),
            search: Some(search.into()),
            ..EventsQuery::default()
        }
    }

    #[test]
    fn the_cursor_resumes_and_counts_missed_events() {
        assert_eq!(select(&query(None, None, 0, "")), (12, 0, vec![8, 9, 10, 11, 12]));
        assert_eq!(select(&query(Some(0), None, 2, "")), (9, 7, vec![8, 9]));
        assert_eq!(select(&query(Some(6), None, 1, "")), (8, 1, vec![8]));
        assert_eq!(select(&query(Some(9), None, 5, "")), (12, 0, vec![10, 11, 12]));
        assert_eq!(select(&query(Some(12), None, 0, "")), (12, 0, vec![]));
        assert_eq!(select(&query(Some(13), None, 0, "")), (13, 0, vec![]), "this node lags the cursor");
    }

    #[test]
    fn filtered_pages_go_back_in_time_and_the_cursor_passes_other_events() {
        assert_eq!(select(&query(None, None, 2, "is EVEN")).2, [10, 12]);
        assert_eq!(select(&query(None, Some(10), 2, "is EVEN")).2, [8]);
        assert_eq!(select(&query(Some(9), None, 0, "odd")), (12, 0, vec![11]));
    }
}
