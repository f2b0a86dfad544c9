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
    ClusterState,
    id::{NodeId, PoolId, VmId, VolumeId},
    whole_ms,
};
use pollux_wire::{
    cbor_record::decode,
    limits::EncodedSizeLimit,
    rpc_method_numbers::{FORWARD, FORWARD_FOR},
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Map, Value, json};

const GIB: u64 = 1 << 30;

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
    fn respond(&self, request: Request) -> Value {
        let state = self.log.watch().borrow().state.clone();
        let vms = || state.vms_owned_by(self.node);
        match request {
            Request::Doing(vm) => vm_status(vm),
            Request::VmStatuses(vms) => vms.into_iter().map(vm_status).collect(),
            Request::Volume(volume) => volume_status(&state, volume),
            Request::Volumes(volumes) => volumes.into_iter().map(|id| volume_status(&state, id)).collect(),
            Request::Pools => {
                let pools = state.pools.values().filter(|pool| pool.is_on(self.node));
                pools.map(|pool| pool_status(&state, pool.id)).collect()
            }
            Request::Compared => {
                let result = json!({ "at": now_ms(), "by": "scrub", "whole": true, "left_out": 0, "differs": [] });
                vms().flat_map(|vm| &vm.spec.disks).map(|disk| json!([disk.volume, result])).collect()
            }
            Request::Troubles => json!({ "waits": {}, "unsaved": {}, "clock": now_ms() }),
            Request::Usage => {
                let usage =
                    ResourceUsageSample { at: now_ms(), cpu_percent: 12.5, memory_bytes: GIB, ..Default::default() };
                let vms: Map<String, Value> = vms().map(|vm| (vm.id.0.to_string(), json!(usage))).collect();
                json!({ "host": usage, "vms": vms })
            }
            Request::Port => json!({ "Err": "this host is played" }),
            Request::CanRun(IgnoredAny) => json!([]),
            Request::Suitability(IgnoredAny) => json!({ "unmet": [] }),
            Request::Reach(IgnoredAny) => json!({ "cut_off": {}, "held_back_ms": 0 }),
        }
    }
}

fn pool_status(state: &ClusterState, pool: PoolId) -> Value {
    let mut replicas = Vec::new();
    for volume in state.volumes_in(pool) {
        for (id, replica) in &volume.replicas {
            if replica.pool == pool {
                replicas.push((id, 10 * GIB));
            }
        }
    }
    let space = json!({ "size": 20_000 * GIB, "free": 15_000 * GIB, "used": 5_000 * GIB, "replicas": replicas });
    json!({ "pool": pool, "space": { "Ok": space } })
}

fn vm_status(vm: VmId) -> Value {
    json!({
        "runtime": "running", "addresses": [format!("10.1.{}.{}", vm.0 / 256, vm.0 % 256)], "more_addresses": 0,
        "output_held": false, "progress": null, "trouble": null, "unsaved": null, "cut_off": null,
        "agent_silent_since": null, "comparison": null, "cost": null,
    })
}

fn volume_status(state: &ClusterState, id: VolumeId) -> Value {
    let Some(volume) = state.volumes.get(&id) else { return Value::Null };
    let replica = |id| {
        let in_sync = volume.in_sync.contains(id);
        json!({ "id": id, "sound": in_sync, "reached": in_sync, "lacks": 0, "copied": 0, "why": null })
    };
    json!({ "replicas": volume.replicas.keys().map(replica).collect::<Vec<_>>(), "open": 0, "trouble": null })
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
            Ok(self.respond(request).to_string().into())
        })
    }

    fn session(&self, _: VerifiedPeer, _: u16, _: Bytes, _: SendStream, _: RecvStream) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn join(&self, _: std::net::SocketAddr, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async { Err(RpcErrorReply::internal("this host is played")) })
    }
}
