//! Detects this host's capabilities once, at daemon startup.

use pollux_agent::platform::HostHypervisorBackend;
use pollux_net::rtnl_lock_offload;
use pollux_state::{feature_level::LEVEL, node::HostCapabilities};

/// Key of the missing feature on a host that cannot fence a guest's frames.
pub(crate) const FENCE: &str = "fence";

/// The reason why this host cannot run VMs with NICs.
#[derive(Debug, thiserror::Error)]
enum HostNicSupportError {
    #[error(transparent)]
    Fence(#[from] pollux_net::NicFenceAttachError),
    #[error("{}", pollux_wire::rpc_error_codes::error_chain(.0))]
    Wire(#[from] pollux_net::QemuTapWireSetupError),
}

/// Probes the host. Values that cannot be determined stay empty, with a log message.
pub(crate) async fn gather(host: &dyn HostHypervisorBackend, authority: bool) -> HostCapabilities {
    let bridges = rtnl_lock_offload::run(pollux_net::bridges).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the bridges of this host");
        Vec::new()
    });
    let (mut facts, nic_support) =
        tokio::join!(host.probe_host(HostCapabilities { bridges, ..common() }), probe_nic_support());
    if let Err(error) = nic_support {
        tracing::warn!(%error, "VMs with NICs cannot run here");
        facts = facts.with_missing(FENCE, &format!("VMs with NICs cannot run here: {error}"));
    }

    let with_mtu = |bridge: &String| Some((bridge.clone(), pollux_net::bridge_mtu(bridge).ok()??.mtu));
    let bridges = facts.bridges.clone();
    let mtus: Vec<(String, u32)> = rtnl_lock_offload::run(move || bridges.iter().filter_map(with_mtu).collect()).await;
    let facts = facts.with_mtus(mtus.iter().map(|(bridge, mtu)| (bridge.as_str(), *mtu)));
    let addresses = rtnl_lock_offload::run(pollux_net::bridge_addresses).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the addresses and gateways of this host");
        Vec::new()
    });
    let facts = facts.with_bridge_addresses(&addresses);
    // `authority` says whether this node has the CA key, and `LEVEL` is the highest level that it supports. The log
    // limits the size of the result, but a missing fence must never be dropped from it.
    facts.with_ca_key(authority).with_level(LEVEL).within_limit(FENCE)
}

/// Tests the kernel fence and a wire, leaving nothing behind.
async fn probe_nic_support() -> Result<(), HostNicSupportError> {
    pollux_net::KernelNicFence::preflight().await?;
    let wire = pollux_net::NicPortQemuEndpoint::open(true).await?;
    // Closing a TAP device waits for the kernel's network lock, which must not block the async runtime.
    rtnl_lock_offload::run(move || drop(wire)).await;
    Ok(())
}

/// Host info of a witness, without the features that only guests need.
pub(crate) fn for_witness() -> HostCapabilities {
    common().with_ca_key(false).with_level(LEVEL)
}

/// The host info that every node reports.
fn common() -> HostCapabilities {
    HostCapabilities {
        version: env!("CARGO_PKG_VERSION").into(),
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        memory_mib: memory_mib(),
        processors: std::thread::available_parallelism().map_or(1, |count| u32::try_from(count.get()).unwrap_or(1)),
        ..HostCapabilities::default()
    }
}

fn memory_mib() -> u64 {
    let info = rustix::system::sysinfo();
    u64::from(info.mem_unit).saturating_mul(info.totalram) >> 20
}

/// The kernel's random ID of the current boot (see [`pollux_agent::GuestNeverRanMarkers`]).
pub(crate) fn boot_id() -> std::io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}
