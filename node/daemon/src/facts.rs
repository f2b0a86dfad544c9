//! The capabilities of this host, determined once when the daemon starts.

use pollux_agent::platform::Platform;
use pollux_net::rtnl;
use pollux_state::{level::LEVEL, node::Facts};

/// Name of the deficiency of a host that cannot hold back a guest's frames.
pub(super) const FENCE: &str = "fence";

/// The reason why this host cannot run VMs with NICs.
#[derive(Debug, thiserror::Error)]
enum NicError {
    #[error(transparent)]
    Fence(#[from] pollux_net::FenceError),
    #[error("{}", pollux_wire::fault::in_words(.0))]
    Wire(#[from] pollux_net::WireError),
}

/// Examines the host. Facts that cannot be determined stay empty, with a message in the daemon's log.
pub(super) async fn gather(host: &dyn Platform, authority: bool) -> Facts {
    let bridges = rtnl::run(pollux_net::bridges).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the bridges of this host");
        Vec::new()
    });
    let mut facts = Facts { bridges, ..of_any() };
    if let Err(error) = can_have_cards().await {
        tracing::warn!(%error, "VMs with network cards cannot run here");
        facts = facts.with_lack(FENCE, &format!("VMs with network cards cannot run here: {error}"));
    }
    let carried = |bridge: &String| Some((bridge.clone(), pollux_net::carried(bridge).ok()??.mtu));
    let bridges = facts.bridges.clone();
    let mtus: Vec<(String, u32)> = rtnl::run(move || bridges.iter().filter_map(carried).collect()).await;
    let facts = facts.with_mtus(mtus.iter().map(|(bridge, mtu)| (bridge.as_str(), *mtu)));
    host.examine(facts.with_authority(authority).with_level(LEVEL)).await
}

/// Tries the kernel's fence and a wire, without a trace.
async fn can_have_cards() -> Result<(), NicError> {
    pollux_net::Fence::preflight().await?;
    let wire = pollux_net::Wire::open(true).await?;
    rtnl::run(move || drop(wire)).await;
    Ok(())
}

/// The facts about a witness. Nothing that guests need matters there.
pub(super) fn of_witness() -> Facts {
    of_any().with_authority(false).with_level(LEVEL)
}

/// The facts that every node reports about itself.
fn of_any() -> Facts {
    Facts {
        version: env!("CARGO_PKG_VERSION").into(),
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        memory_mib: memory_mib(),
        processors: std::thread::available_parallelism().map_or(1, |count| u32::try_from(count.get()).unwrap_or(1)),
        ..Facts::default()
    }
}

fn memory_mib() -> u64 {
    let info = rustix::system::sysinfo();
    u64::from(info.mem_unit).saturating_mul(info.totalram) >> 20
}

/// The identity of the host's current boot: a number that the kernel draws each time (see [`pollux_agent::Marks`]).
pub(super) fn boot_id() -> std::io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}
