//! The responses of a played host to the RPCs of daemons: all is well. They have the size of real ones.

use std::{sync::Arc, time::SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_api::ResourceUsageSample;
use pollux_link::{
    AllowedPeerRoles, JoinReply, JoinRequest, PeerRequestHandler, RecvStream, RpcErrorReply, SendStream, TrafficClass,
    VerifiedPeer,
};
use pollux_raft::stand_in::{StandIn, StandInLog};
use pollux_state::{
    id::{NodeId, VmId, VolumeId},
    whole_ms,
};
use pollux_wire::{
    cbor_record::decode,
    limits::EncodedSizeLimit,
    rpc_method_numbers::{FORWARD, FORWARD_FOR},
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{json, to_vec};

use super::played_statuses::{GIB, PoolStatus, Usage, VmStatus, VolumeStatus};

/// The daemon's RPCs that the benchmark causes, by their names on the wire.
#[derive(Deserialize)]
enum Request {
    Doing(VmId),
    VmStatuses(Vec<VmId>),
    Volume(VolumeId),
    Volumes(Vec<VolumeId>),
    Pools,
    Compared,
    Troubles,
    Usage,
    Port,
    CanRun(IgnoredAny),
    Suitability(IgnoredAny),
    Reach(IgnoredAny),
}

pub(super) struct PlayedService {
    pub(super) node: NodeId,
    pub(super) consensus: Arc<StandIn>,
    pub(super) log: Arc<StandInLog>,
}

pub(super) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, whole_ms)
}

impl PlayedService {
    /// The response as JSON.
    fn respond(&self, request: Request) -> serde_json::Result<Vec<u8>> {
        let state = self.log.watch().borrow().state.clone();
        let vms = || state.vms_owned_by(self.node);
        match request {
            Request::Doing(vm) => to_vec(&VmStatus::of(vm)),
            Request::VmStatuses(vms) => to_vec(&Vec::from_iter(vms.into_iter().map(VmStatus::of))),
            Request::Volume(volume) => to_vec(&VolumeStatus::of(&state, volume)),
            Request::Volumes(ids) => to_vec(&Vec::from_iter(ids.into_iter().map(|id| VolumeStatus::of(&state, id)))),
            Request::Pools => {
                let pools = state.pools.values().filter(|pool| pool.is_on(self.node));
                to_vec(&Vec::from_iter(pools.map(|pool| PoolStatus::of(&state, pool.id))))
            }
            Request::Compared => {
                let result = json!({ "at": now_ms(), "by": "scrub", "whole": true, "left_out": 0, "differs": [] });
                to_vec(&Vec::from_iter(vms().flat_map(|vm| &vm.spec.disks).map(|disk| (disk.volume, &result))))
            }
            Request::Troubles => to_vec(&json!({ "waits": {}, "unsaved": {}, "clock": now_ms() })),
            Request::Usage => {
                let sample =
                    &ResourceUsageSample { at: now_ms(), cpu_percent: 12.5, memory_bytes: GIB, ..Default::default() };
                to_vec(&Usage { host: sample, vms: vms().map(|vm| (vm.id, sample)).collect() })
            }
            Request::Port => to_vec(&json!({ "Err": "this host is played" })),
            Request::CanRun(IgnoredAny) => to_vec(&json!([])),
            Request::Suitability(IgnoredAny) => to_vec(&json!({ "unmet": [] })),
            Request::Reach(IgnoredAny) => to_vec(&json!({ "cut_off": {}, "held_back_ms": 0 })),
        }
    }
}

impl PeerRequestHandler for PlayedService {
    fn allowed(&self, _: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::All
    }

    fn allowed_session(&self, _: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::None
    }

    fn call(
        &self,
        peer: VerifiedPeer,
        _: TrafficClass,
        method: u16,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>> {
        Box::pin(async move {
            let request = match method {
                FORWARD => decode(&body, EncodedSizeLimit::Control),
                FORWARD_FOR => {
                    decode::<(IgnoredAny, Request)>(&body, EncodedSizeLimit::Control).map(|(_, request)| request)
                }
                _ => return self.consensus.serve(&peer, method, &body),
            };
            let request = request.map_err(RpcErrorReply::malformed)?;
            let response = self.respond(request).map_err(|error| RpcErrorReply::internal(error.to_string()))?;
            Ok(response.into())
        })
    }

    fn session(&self, _: VerifiedPeer, _: u16, _: Bytes, _: SendStream, _: RecvStream) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn join(&self, _: std::net::SocketAddr, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async { Err(RpcErrorReply::internal("this host is played")) })
    }
}
