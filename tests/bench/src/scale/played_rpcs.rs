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
use serde_json::json;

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
    /// The response as JSON. It is written as text, because a tree of values for 95 hosts would take more of the shared
    /// cores than the daemon that is measured.
    fn respond(&self, request: Request) -> String {
        let state = self.log.watch().borrow().state.clone();
        let vms = || state.vms_owned_by(self.node);
        match request {
            Request::Doing(vm) => vm_status(vm),
            Request::VmStatuses(vms) => array(vms.into_iter().map(vm_status)),
            Request::Volume(volume) => volume_status(&state, volume),
            Request::Volumes(volumes) => array(volumes.into_iter().map(|id| volume_status(&state, id))),
            Request::Pools => {
                let pools = state.pools.values().filter(|pool| pool.is_on(self.node));
                array(pools.map(|pool| pool_status(&state, pool.id)))
            }
            Request::Compared => {
                let result = json!({ "at": now_ms(), "by": "scrub", "whole": true, "left_out": 0, "differs": [] });
                let result = result.to_string();
                array(vms().flat_map(|vm| &vm.spec.disks).map(|disk| format!("[{},{result}]", disk.volume.0)))
            }
            Request::Troubles => json!({ "waits": {}, "unsaved": {}, "clock": now_ms() }).to_string(),
            Request::Usage => {
                let usage =
                    ResourceUsageSample { at: now_ms(), cpu_percent: 12.5, memory_bytes: GIB, ..Default::default() };
                let usage = json!(usage).to_string();
                let vms = Vec::from_iter(vms().map(|vm| format!(r#""{}":{usage}"#, vm.id.0))).join(",");
                format!(r#"{{"host":{usage},"vms":{{{vms}}}}}"#)
            }
            Request::Port => json!({ "Err": "this host is played" }).to_string(),
            Request::CanRun(IgnoredAny) => json!([]).to_string(),
            Request::Suitability(IgnoredAny) => json!({ "unmet": [] }).to_string(),
            Request::Reach(IgnoredAny) => json!({ "cut_off": {}, "held_back_ms": 0 }).to_string(),
        }
    }
}

fn array(elements: impl Iterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(elements).join(","))
}

fn pool_status(state: &ClusterState, pool: PoolId) -> String {
    let replicas = state.volumes_in(pool).flat_map(|volume| &volume.replicas);
    let replicas = replicas.filter(|(_, replica)| replica.pool == pool);
    let replicas = array(replicas.map(|(id, _)| format!("[{},{}]", id.0, 10 * GIB)));
    let [size, free, used] = [20_000, 15_000, 5_000].map(|gib| gib * GIB);
    let space = format!(r#"{{"size":{size},"free":{free},"used":{used},"replicas":{replicas}}}"#);
    format!(r#"{{"pool":{},"space":{{"Ok":{space}}}}}"#, pool.0)
}

fn vm_status(vm: VmId) -> String {
    const REST: &str = concat!(
        r#""runtime":"running","more_addresses":0,"output_held":false,"progress":null,"trouble":null,"#,
        r#""unsaved":null,"cut_off":null,"agent_silent_since":null,"comparison":null,"cost":null"#
    );
    format!(r#"{{"addresses":["10.1.{}.{}"],{REST}}}"#, vm.0 / 256, vm.0 % 256)
}

fn volume_status(state: &ClusterState, id: VolumeId) -> String {
    let Some(volume) = state.volumes.get(&id) else { return "null".to_owned() };
    let replicas = array(volume.replicas.keys().map(|id| {
        let in_sync = volume.in_sync.contains(id);
        format!(r#"{{"id":{},"sound":{in_sync},"reached":{in_sync},"lacks":0,"copied":0,"why":null}}"#, id.0)
    }));
    format!(r#"{{"replicas":{replicas},"open":0,"trouble":null}}"#)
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
            Ok(self.respond(request).into())
        })
    }

    fn session(&self, _: VerifiedPeer, _: u16, _: Bytes, _: SendStream, _: RecvStream) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn join(&self, _: std::net::SocketAddr, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async { Err(RpcErrorReply::internal("this host is played")) })
    }
}
