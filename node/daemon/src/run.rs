//! Start and end of the daemon.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::LocalBoxFuture;
use pollux_agent::{
    Clock, DECIDE_MS, LEAVE_MS, Leases, Marks, Minter, NoMachines, Shared, Vms, WallClock,
    platform::{LeftGuests, Platform},
    qemu::{QemuHost, Users},
};
use pollux_home::{
    dir::{self, Dir, NodeFile},
    succession,
};
use pollux_hooks::{fault_points, protections};
use pollux_http::server;
use pollux_image::{Tool, ToolLimits};
use pollux_link::{Authority, Binding, Endpoint, Identity, Role};
use pollux_pools::{ScrubSettings, Volumes};
use pollux_raft::{Config, Consensus, Store};
use pollux_replication::Budget;
use pollux_state::{Proposal, id::Owner};
use pollux_vm::{Limits, View};
use pollux_wire::fault::RemoteError;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    address, beginning, chaos,
    ending::{self, Told},
    facts, measure,
    port::{self, PortSettings},
    remnants, removal,
    service::Reception,
    storage,
};
use crate::{
    answers,
    api::Api,
    daemon::Daemon,
    error::RunError,
    jobs::{Faults, Transfers, Uploads, Verifications},
    log::ClusterLog,
    metrics::{self, MetricsError},
};

/// The program that converts disk images.
pub(super) const QEMU_IMG: &str = "/usr/bin/qemu-img";
/// Time limit for each step of the shutdown, in milliseconds. The process ends even if a step takes longer, and its
/// machines end with it.
const END_MS_MAX: u64 = 20_000;
/// The same for the end of the VMs: guests in lockstep may have to be handed over first, or left to the next daemon.
const VMS_END_MS_MAX: u64 = END_MS_MAX + DECIDE_MS + LEAVE_MS;

/// Settings of a daemon.
#[derive(Debug, Clone)]
pub struct RunConfig {
    /// The node's state directory.
    pub dir: PathBuf,
    /// Path of the API's socket.
    pub socket: PathBuf,
    /// The QEMU program that runs the guests.
    pub qemu: PathBuf,
    /// Directory of the UEFI firmware that guests can boot by.
    pub firmware: PathBuf,
    /// Limit for all bulk traffic that this node sends, in bytes per second. `None`: the capacity of its links.
    pub bulk_bandwidth: Option<u64>,
    /// Address at which metrics are served to anyone, in addition to the API's socket. `None`: only on the socket.
    pub metrics: Option<SocketAddr>,
    /// The port for users from afar, which is open while there are any. `None`: it stays shut.
    pub port: Option<PortSettings>,
    /// The users that VMs run as.
    pub users: Users,
    /// Virtio devices are notified by an eventfd, or not; `None`: as suits the host.
    pub ioeventfd: Option<bool>,
    /// The control group that contains those of the VMs; each daemon needs its own. `None`: one named after the cluster
    /// and the node.
    pub cgroup: Option<String>,
    /// Speed and frequency of the background comparison of volumes in use.
    pub scrub: ScrubSettings,
    /// Time for guests to shut down when the daemon is told to end. Zero: they are not asked.
    pub stop_guests: Duration,
    /// Time for which paused guests wait for the next daemon when only this one is told to end. Zero: they wait only if that
    /// daemon is known to follow ([`Told::next_follows`]).
    pub keep_guests: Duration,
    /// The file by which the kernel resets this host at once. `None`: no fault on purpose can do so.
    pub reset_by: Option<PathBuf>,
}

/// Runs this process's daemon, with guests in QEMU, until it is told to end (SIGTERM, SIGINT, SIGUSR2).
///
/// # Errors
/// [`RunError`]: the daemon could not start, or a part that it depends on failed.
pub fn run(config: RunConfig) -> LocalBoxFuture<'static, Result<(), RunError>> {
    // Boxed, or an optimised build would compile the whole daemon again in the caller's crate.
    Box::pin(run_on_this_host(config))
}

async fn run_on_this_host(config: RunConfig) -> Result<(), RunError> {
    abort_on_panic();
    let told = Told::listen()?;
    let (qemu, firmware, users) = (config.qemu.clone(), config.firmware.clone(), config.users);
    let ioeventfd = config.ioeventfd;
    let machines = move |group: &str| {
        Ok(Arc::new(QemuHost::start(qemu, &firmware, users, group, ioeventfd)?) as Arc<dyn Platform>)
    };
    Box::pin(run_with(config, told, machines)).await
}

/// Runs a daemon until it is `told` to end. `machines` makes its guests: it is called once no earlier process of this
/// node is left, with the name of the control group for them; and not at all on a witness, which has none.
///
/// # Errors
/// As [`run`].
pub async fn run_with(
    config: RunConfig,
    told: Told,
    machines: impl FnOnce(&str) -> std::io::Result<Arc<dyn Platform>> + Send,
) -> Result<(), RunError> {
    let dir = Dir::open(&config.dir);
    if !dir.is_used() {
        return Err(RunError::NoNode(config.dir));
    }
    let _lock = dir.lock()?;
    let exposed = match config.metrics {
        Some(address) => {
            let bound = TcpListener::bind(address).await;
            Some(bound.map_err(|source| MetricsError::Listen { address, source })?)
        }
        None => None,
    };
    let Some((daemon, node)) = begin(&config, &dir, &told.once, machines).await? else { return Ok(()) };
    let (guests_off, api_over) = (CancellationToken::new(), CancellationToken::new());
    let run = Run { config, dir, node, daemon, told, guests_off, api_over };
    let (served, lived, ..) = tokio::join!(
        run.serve(),
        run.live(),
        run.serve_users(),
        run.count_events(),
        run.lead(),
        run.break_on_purpose(),
        run.show_metrics(exposed)
    );
    run.disconnect().await;
    tracing::info!("the daemon has ended");
    lived.and(served)
}

/// A daemon that answers its peers, until it has ended.
struct Run {
    config: RunConfig,
    dir: Dir,
    node: NodeFile,
    daemon: Arc<Daemon>,
    told: Told,
    /// Cancelled once this node's own guests are off. Services for other nodes continue until then.
    guests_off: CancellationToken,
    /// Cancelled once there is nothing left to report on.
    api_over: CancellationToken,
}

impl Run {
    /// Serves the API. Without it the daemon cannot be controlled, so it ends.
    async fn serve(&self) -> Result<(), RunError> {
        let api = Arc::new(Api(self.daemon.clone()));
        let served = server::serve(api, &self.config.socket, self.api_over.clone()).await;
        self.told.once.cancel();
        served.map_err(|error| RunError::Api(error.to_string()))
    }

    /// Serves the API to users from afar.
    async fn serve_users(&self) {
        let (daemon, settings, stop) = (self.daemon.clone(), self.config.port.clone(), self.api_over.clone());
        // A task of its own: neither strangers nor the files of its certificate hold up the rest.
        let served = TaskTracker::new().spawn(async move {
            let port = Box::pin(port::keep(&daemon, settings.as_ref(), &stop));
            tokio::join!(port, stop.run_until_cancelled(daemon.uploads.sweep()));
        });
        // A panic ends the process.
        let _ = served.await;
    }

    /// Looks after this node's guests until the daemon is to end, and parts with them.
    async fn live(&self) -> Result<(), RunError> {
        let Self { config, dir, node, daemon, told, .. } = self;
        let lived = tokio::select! {
            () = told.once.cancelled() => Ok(()),
            lived = self.look_after() => lived,
            removed = removal::removal(daemon) => Err(removed),
            forgot = removal::forgetting(daemon, dir, node) => Err(forgot),
        };
        if lived.is_ok() {
            let next_follows = told.next_follows.is_cancelled();
            let patience = ending::Patience { stop: config.stop_guests, keep: config.keep_guests, next_follows };
            told.twice.run_until_cancelled(Box::pin(ending::part_with_guests(daemon, patience))).await;
        }
        self.guests_off.cancel();
        // Meanwhile the API can still report on them.
        close(daemon, told.next_follows.is_cancelled()).await;
        if matches!(lived, Err(RunError::Removed { .. })) {
            removal::leave(daemon).await;
        }
        self.api_over.cancel();
        lived
    }

    /// Counts events for the metrics.
    async fn count_events(&self) {
        let counted = futures::future::join(measure::count(self.daemon.clone()), crate::usage::watch(&self.daemon));
        // A task of its own, so that it runs on the workers that it watches.
        let stalls =
            TaskTracker::new().spawn(self.api_over.clone().run_until_cancelled_owned(metrics::stalls::watch()));
        let _ = tokio::join!(stalls, self.api_over.run_until_cancelled(Box::pin(counted)));
    }

    /// Does the leader's work whenever this node leads.
    async fn lead(&self) {
        let leader = Api(self.daemon.clone());
        self.guests_off.run_until_cancelled(Box::pin(pollux_leader::lead(&leader))).await;
    }

    /// Carries out the faults on purpose of this node.
    async fn break_on_purpose(&self) {
        self.api_over.run_until_cancelled(Box::pin(chaos::suffer(&self.daemon))).await;
    }

    /// Serves metrics to anyone, if that is wanted.
    async fn show_metrics(&self, exposed: Option<TcpListener>) {
        if let Some(listener) = exposed {
            server::serve_metrics(Arc::new(Api(self.daemon.clone())), listener, self.api_over.clone()).await;
        }
    }

    /// Starts to manage volumes and VMs, and completes what the last daemon has left. Returns when the daemon is to end.
    async fn look_after(&self) -> Result<(), RunError> {
        // Whatever is noted from here on is this daemon's own.
        let left = storage::note::left(&self.dir);
        self.start().await?;
        let settling = async {
            if !self.node.moved.is_empty() {
                address::settle(&self.daemon, self.node.clone()).await;
            }
        };
        let clearing = Box::pin(storage::note::clear(&self.daemon, left));
        let sweeping = remnants::sweep(&self.daemon);
        self.told.once.run_until_cancelled(futures::future::join3(settling, clearing, sweeping)).await;
        Ok(())
    }

    /// Commits this incarnation of the daemon, then starts to manage the node's volumes and VMs.
    async fn start(&self) -> Result<(), RunError> {
        let Self { dir, daemon, .. } = self;
        if !daemon.is_witness() {
            pollux_qemu::sweep_throttles();
        }
        if dir.founding().exists() {
            beginning::found(&daemon.consensus, &dir::read_json(&dir.founding())?).await?;
        }
        let facts = if daemon.is_witness() {
            facts::of_witness()
        } else {
            facts::gather(&*daemon.host, daemon.authority.is_some()).await
        };
        let (consensus, node) = (&daemon.consensus, daemon.identity.node());
        let proposal =
            |command| Proposal { user: None, id: daemon.minter.mint(), by: node, at: daemon.wall.now(), command };
        let incarnation = beginning::begin_incarnation(consensus, node, (self.node.listen, facts), proposal).await?;
        dir.forget_founding()?;
        consensus.announce_incarnation(incarnation);
        // No work starts from a state that may be outdated (safety rule 3).
        beginning::confirm(consensus).await;
        let me = Owner { node, incarnation };
        let boot = facts::boot_id().map_err(|source| RunError::Io { what: "the host's boot id", source })?;
        let bulk = Arc::new(Budget::new(self.config.bulk_bandwidth));
        self.start_volumes(me, boot.clone(), bulk.clone());
        self.keep_guests(boot.clone()).await?;
        self.start_vms(me, boot, bulk)
    }

    fn start_volumes(&self, me: Owner, boot: String, bulk: Arc<Budget>) {
        let daemon = &self.daemon;
        let volumes = Volumes::start(pollux_pools::Needs {
            me,
            cluster: self.node.origin.clone().unwrap_or_else(|| daemon.identity.cluster().to_string()),
            consensus: daemon.consensus.clone(),
            endpoint: daemon.endpoint.clone(),
            boot,
            mounts: self.dir.pools(),
            bulk,
            scrub: self.config.scrub,
            wall: daemon.wall.clone(),
        });
        daemon.host.use_disks(Arc::new(volumes.clone()));
        // Set once, here.
        let _ = daemon.volumes.set(volumes);
    }

    /// Takes over the guests that wait since the last run of the daemon, and prepares to leave them to the next one.
    async fn keep_guests(&self, boot: String) -> Result<(), RunError> {
        let (applied, node) = (self.daemon.consensus.watch().borrow().clone(), self.daemon.identity.node());
        let state = applied.state.clone();
        let place = LeftGuests {
            dir: self.dir.guests(),
            boot,
            wait: ending::wait_for_next(self.config.keep_guests),
            left_at: Box::new(move |vm, left| View::of(&applied.state, applied.applied, vm).vm?.left_at(left, node)),
            written: Box::new(move |volume| Some(state.volumes.get(&volume)?.generation)),
        };
        let kept = self.daemon.host.leave_guests_in(place).await;
        kept.map_err(|source| RunError::Io { what: "the guests that wait since the last run of the daemon", source })
    }

    fn start_vms(&self, me: Owner, boot: String, bulk: Arc<Budget>) -> Result<(), RunError> {
        let daemon = &self.daemon;
        let marks = Marks::open(self.dir.standby(), boot)
            .map_err(|source| RunError::Io { what: "the standby marks", source })?;
        tracing::info!(%me, "looking after VMs");
        let vms = Vms::start(Shared {
            me,
            host: daemon.host.clone(),
            log: Arc::new(ClusterLog(daemon.consensus.clone())),
            endpoint: daemon.endpoint.clone(),
            bulk,
            marks,
            limits: Limits::default(),
            tasks: TaskTracker::new(),
            clock: Clock::start(),
            wall: daemon.wall.clone(),
            changes: daemon.changes.clone(),
            minter: Minter::random(),
            leases: Leases::default(),
            closing: CancellationToken::new(),
            keeping: CancellationToken::new(),
        });
        // Set once, here.
        let _ = daemon.vms.set(vms);
        Ok(())
    }

    /// Ends the consensus layer, then the connections to other nodes.
    async fn disconnect(&self) {
        let ending = async {
            self.daemon.consensus.shutdown().await;
            self.daemon.endpoint.close().await;
        };
        if tokio::time::timeout(Duration::from_millis(END_MS_MAX), ending).await.is_err() {
            tracing::error!("the daemon did not shut down cleanly in time");
        }
    }
}

/// Ends the node's VMs, then the volumes that they use.
async fn close(daemon: &Daemon, next_follows: bool) {
    if let Some(vms) = daemon.vms()
        && tokio::time::timeout(Duration::from_millis(VMS_END_MS_MAX), vms.shutdown()).await.is_err()
    {
        tracing::error!("the VMs did not end in time; they end with this process");
    }
    if !next_follows {
        daemon.host.end_remnants().await;
    }
    daemon.host.close();
    if let Some(volumes) = daemon.volumes()
        && tokio::time::timeout(Duration::from_millis(END_MS_MAX), volumes.shutdown()).await.is_err()
    {
        tracing::error!("the replicas of this node were not closed in time");
    }
}

/// Opens everything that this node has, and answers its peers from here on. `None`: the daemon is to end.
async fn begin(
    config: &RunConfig,
    dir: &Dir,
    stop: &CancellationToken,
    machines: impl FnOnce(&str) -> std::io::Result<Arc<dyn Platform>>,
) -> Result<Option<(Arc<Daemon>, NodeFile)>, RunError> {
    succession::finish(dir)?;
    fault_points::look_in(&config.dir);
    let mut node: NodeFile = dir::read_json(&dir.node_file())?;
    let identity = Identity::load(&dir.identity())?;
    if let Some(what) = node.forgot {
        return Err(RunError::Forgot { name: identity.name().to_owned(), what });
    }
    let authority = authority(dir, &identity)?;
    let host: Arc<dyn Platform> = if identity.role() == Role::Witness {
        Arc::new(NoMachines)
    } else {
        machines(&group(config, &node, &identity)).map_err(|error| RunError::Host(error.to_string()))?
    };
    if !chaos::stay_away(dir, stop, &config.socket).await {
        return Ok(None);
    }
    let metrics = metrics::install().map_err(MetricsError::from)?;
    let reception = Arc::new(Reception::default());
    let mut binding = Binding::new(node.listen, identity.clone());
    binding.moved.clone_from(&node.moved);
    let Some(endpoint) = address::bind(binding, reception.clone(), stop, &config.socket).await? else {
        return Ok(None);
    };
    let consensus = open_log(dir, &mut node, &identity, endpoint.clone()).await?;
    let daemon = Arc::new_cyclic(|itself| Daemon {
        itself: itself.clone(),
        dir: Dir::open(&config.dir),
        identity,
        authority,
        consensus,
        endpoint,
        host,
        changes: watch::Sender::new(0),
        metrics,
        past: std::sync::Mutex::default(),
        image_tool: Tool {
            program: QEMU_IMG.into(),
            identity: config.users.of_image_tool(),
            limits: ToolLimits::default(),
        },
        transfers: Transfers::default(),
        uploads: Uploads::new(dir.uploads()),
        port: Err(RemoteError::of(port::PortError::NoUsers)).into(),
        verifications: Verifications::default(),
        faults: Faults::default(),
        reset_by: config.reset_by.clone(),
        reply: answers::reply,
        minter: Minter::random(),
        wall: WallClock::default(),
        vms: OnceLock::new(),
        volumes: OnceLock::new(),
    });
    reception.open(daemon.clone());
    tracing::info!(node = daemon.identity.name(), listen = %node.listen, "the daemon listens");
    Ok(Some((daemon, node)))
}

/// The cluster's CA key, if this node has it and may use it.
fn authority(dir: &Dir, identity: &Identity) -> Result<Option<Authority>, RunError> {
    let path = dir.authority();
    if !path.exists() {
        return Ok(None);
    }
    if identity.role() == Role::Witness {
        tracing::error!(path = %path.display(), "only members may hold the cluster's CA key: this witness does not use it; delete it here");
        return Ok(None);
    }
    Ok(Some(Authority::load(&path)?))
}

/// The name of the control group for the node's VMs.
fn group(config: &RunConfig, node: &NodeFile, identity: &Identity) -> String {
    config.cgroup.clone().unwrap_or_else(|| {
        let cluster = node.origin.clone().unwrap_or_else(|| identity.cluster().to_string());
        format!("pollux-{}-{}", cluster.get(..8).unwrap_or(&cluster), identity.node())
    })
}

/// Starts the consensus layer with the node's log. From its first start on the node accepts that log and no other.
async fn open_log(
    dir: &Dir,
    node: &mut NodeFile,
    identity: &Identity,
    endpoint: Endpoint,
) -> Result<Consensus, RunError> {
    let known = node.log.as_deref().map(str::parse).transpose().map_err(|_| RunError::LogName(dir.node_file()))?;
    let store = Store::Dir { path: dir.log(), known };
    let config = Config { rules: protections::rules(), ..Config::new(identity.node(), store) };
    let consensus = Consensus::start(config, endpoint).await?;
    if known.is_none() {
        node.log = Some(consensus.store().to_string());
        dir::write_json(&dir.node_file(), &*node)?;
    }
    Ok(consensus)
}

/// Makes a failed assertion end the whole process, not one task: "stopping is safe" holds only for a whole daemon,
/// because the kernel ends its machines with it.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        report(info);
        std::process::abort();
    }));
}
