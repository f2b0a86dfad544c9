//! Local API requests (bodies, queries, names in paths) and responses.

use std::{fmt::Debug, str};

use percent_encoding::percent_decode_str;
use pollux_api::{
    AddPool, AddReplica, ApiError, AttachVolume, ClusterView, CreateVm, CreateVolume, DeleteVolume, EventsView,
    ExportVolume, GrowVolume, ImportVm, ImportVolume, JoinTokenRequest, JoinTokenView, MigrateVm, MoveVolume, NodeView,
    OperationView, PlacementExplanationView, PoolView, Preflight, PreflightView, ReleaseLostVmRequest, RemoveNode,
    RemovedView, StartVm, StopVm, TakeBack, VmView, VolumeView,
    request_codec::{ConsoleQuery, ReadQuery, body, segment},
};
use pollux_state::{
    id::{MacAddr, VolumeId},
    limits::NIC_MTU_DEFAULT,
    nic_guard::{NicGuard, parse_ip},
    vm::{AttachedDisk, Nic, VmSpec},
};
use serde::{Serialize, de::DeserializeOwned};

fn check_request<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let request = body::<T>(bytes).ok()?;
    let written = serde_json::to_vec(&request).expect("it was read");
    assert_eq!(body::<T>(&written).as_ref(), Ok(&request));
    Some(request)
}

/// Not compared, because a float may lose its last digit in a round trip.
fn check_response<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    if let Ok(response) = serde_json::from_slice::<T>(bytes) {
        let written = serde_json::to_vec(&response).expect("it was read");
        serde_json::from_slice::<T>(&written).expect("it was written");
    }
}

/// Also runs the state machine's validation: whatever passes ends up on QEMU's command line.
fn check_create_vm(request: CreateVm) {
    let nic = |nic: pollux_api::CreateNic| {
        let mac = nic.mac.as_ref().map_or(Some(MacAddr([0x52, 0x54, 0, 0, 0, 1])), |text| {
            let mac = text.parse::<MacAddr>().ok()?;
            assert!(mac.to_string().eq_ignore_ascii_case(text), "{text} was read as {mac}");
            Some(mac)
        })?;
        let trunk = nic.trunk.as_deref().map(str::parse).transpose().ok()?.unwrap_or_default();
        Some(Nic {
            mac,
            bridge: nic.bridge,
            mtu: nic.mtu.unwrap_or(NIC_MTU_DEFAULT),
            vlan: nic.vlan,
            trunk,
            disconnected: false,
            model: Default::default(),
            guard: Box::new(NicGuard {
                allow: nic.allow.iter().flatten().map(|allowance| allowance.parse().ok()).collect::<Option<_>>()?,
                ips: nic.ips.iter().flatten().map(|ip| parse_ip(ip).ok()).collect::<Option<_>>()?,
                ..NicGuard::ON
            }),
        })
    };
    let memory_mib = request.memory_mib();
    let vcpus = request.vcpus();
    let secure_boot = request.has_secure_boot();
    let Some(nics) = request.nics.into_iter().map(nic).collect::<Option<Vec<_>>>() else { return };
    let spec = VmSpec {
        name: request.name,
        memory_mib,
        vcpus,
        kernel: request.kernel,
        initrd: request.initrd,
        append: request.append,
        nics,
        machine: request.machine,
        cpu: request.cpu,
        autostart: request.autostart,
        disks: (1..).zip(&request.volumes).map(|(id, _)| AttachedDisk::data(VolumeId(id))).collect(),
        guest_agent: true,
        hardware_version: 1,
        secure_boot,
        windows: request.windows,
        ..VmSpec::default()
    };
    match spec.validate() {
        Ok(()) => {
            let fields = [&spec.name, &spec.kernel, &spec.initrd, &spec.append, &spec.machine, &spec.cpu];
            for field in fields.into_iter().chain(spec.nics.iter().map(|nic| &nic.bridge)) {
                assert!(!field.contains(char::is_control), "{field:?} got through");
            }
        }
        Err(refusal) => assert!(!refusal.to_string().contains(char::is_control), "{refusal:?} is shown unescaped"),
    }
}

fn check_path_segment(text: &str) {
    let segment = segment(text);
    assert!(segment.bytes().all(|byte| byte.is_ascii_graphic() && !b"/?#.:".contains(&byte)), "{segment}");
    assert_eq!(percent_decode_str(&segment).decode_utf8().expect("it was text"), text);
}

pub(crate) fn run(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind % 32 {
        0 => _ = check_request::<JoinTokenRequest>(bytes),
        1 => _ = check_request::<RemoveNode>(bytes),
        2 => _ = check_request::<StartVm>(bytes),
        3 => _ = check_request::<StopVm>(bytes),
        4 => _ = check_request::<ReleaseLostVmRequest>(bytes),
        5 => _ = check_request::<TakeBack>(bytes),
        6 => _ = check_request::<MigrateVm>(bytes),
        7 => _ = check_request::<Preflight>(bytes),
        8 => check_response::<ApiError>(bytes),
        9 => check_response::<ClusterView>(bytes),
        10 => check_response::<EventsView>(bytes),
        11 => check_response::<NodeView>(bytes),
        12 => check_response::<RemovedView>(bytes),
        13 => check_response::<VmView>(bytes),
        14 => check_response::<OperationView>(bytes),
        15 => check_response::<PreflightView>(bytes),
        16 => check_response::<PlacementExplanationView>(bytes),
        17 => check_response::<JoinTokenView>(bytes),
        18 if bytes.starts_with(b"v") => {
            check_request::<ImportVm>(&bytes[1..]).into_iter().for_each(|request| check_create_vm(request.vm));
        }
        18 if bytes.starts_with(b"i") => _ = check_request::<ImportVolume>(&bytes[1..]),
        19 if bytes.starts_with(b"e") => _ = check_request::<ExportVolume>(&bytes[1..]),
        20 if bytes.starts_with(b"m") => _ = check_request::<MoveVolume>(&bytes[1..]),
        18..=20 => check_request::<CreateVm>(bytes).into_iter().for_each(check_create_vm),
        24 => _ = check_request::<AddPool>(bytes),
        25 => _ = check_request::<CreateVolume>(bytes),
        26 => _ = check_request::<GrowVolume>(bytes),
        27 => _ = check_request::<DeleteVolume>(bytes),
        28 => _ = check_request::<AttachVolume>(bytes),
        29 => _ = check_request::<AddReplica>(bytes),
        30 => check_response::<PoolView>(bytes),
        31 => check_response::<VolumeView>(bytes),
        _ => {
            let Ok(text) = str::from_utf8(bytes) else { return };
            match kind % 32 {
                21 => _ = serde_urlencoded::from_str::<ReadQuery>(text),
                22 => _ = serde_urlencoded::from_str::<ConsoleQuery>(text).map(|query| query.start()),
                _ => check_path_segment(text),
            }
        }
    }
}
