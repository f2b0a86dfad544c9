//! The daemon's lifecycle, from startup to exit.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::{LocalBoxFuture, join, join3, join4, join5};
use pollux_agent::{
    DECISION_TIMEOUT_MS, DaemonUptimeClock, GuestLeases, GuestNeverRanMarkers, KEEP_GUEST_TIMEOUT_MS, VmActorRegistry,
    VmActorSharedContext, WitnessPlatform,
    platform::{DaemonCrashReport, HostHypervisorBackend, KeptGuestStoreConfig},
    qemu::{QemuGuestLauncher, QemuUidRange},
};
use pollux_failpoints::{failpoints, safeguard_switches};
use pollux_http::server;
use pollux_image::{QemuImg, QemuImgLimits};
use pollux_link::{BandwidthBudget, ClusterCa, NodeTlsIdentity, PeerMembershipRole, QuicEndpoint, QuicEndpointOptions};
use pollux_panics::supervise;
use pollux_pools::{NodeStorage, ScrubSettings};
use pollux_raft::{Consensus, ConsensusConfig, PoisonGuard, RaftStoreId, RaftStoreLocation, entry_drop::StuckLog};
use pollux_stamps::IdGenerator;
use pollux_state::{Command, Proposal, id::Owner};
use pollux_state_dir::{
    cluster_identity_switch,
    dir::{self, NodeConfigFile, StateDir},
};
use pollux_vm::{VmReplicatedState, VmTimeouts};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::https::{self, HttpsSettings},
    backups::{self, DaemonRestoreSource},
    chaos,
    cluster_log::{self, ConsensusWithMetrics},
    daemon::{Daemon, DaemonParts},
    error::DaemonRunError,
    host_secrets,
    lifecycle::{
        crash_report, heap_release, poisonous_entry, rescue_lease,
        shutdown::{self, ShutdownSignal},
        startup_entries, watchdog,
    },
    local_runtime::LocalRuntime,
    metrics::{self, MetricsError},
    monitoring::{history, metrics_collector, usage},
    node_backups::NodeBackups,
    nodes::{bind_address, ca_key_replication, host_info, node_removal, uplink_monitor},
    notifications,
    peers::peer_service::PeerService,
    storage,
    vms::retained_memory,
};

/// The program that converts disk images.
pub(crate) const QEMU_IMG: &str = "/usr/bin/qemu-img";
/// Timeout of each shutdown step, in milliseconds. The process exits even if a step takes longer, and its machines die
/// with it.
const SHUTDOWN_MS_MAX: u64 = 20_000;
/// Timeout for stopping the VMs: lockstep guests may first have to be handed over, or kept for the next daemon.
const VM_SHUTDOWN_MS_MAX: u64 = SHUTDOWN_MS_MAX + DECISION_TIMEOUT_MS + KEEP_GUEST_TIMEOUT_MS;

/// Settings of a daemon.
#[derive(Debug, Clone)]
pub struct DaemonRunConfig {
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
    /// The HTTPS API, which listens while there are users. `None`: disabled.
    pub port: Option<HttpsSettings>,
    /// The users that VMs run as.
    pub users: QemuUidRange,
    /// Whether virtio devices use ioeventfd; `None`: chosen for the host.
    pub ioeventfd: Option<bool>,
    /// Each guest stays on one NUMA node if it fits.
    pub numa: bool,
    /// The control group that contains those of the VMs; each daemon needs its own. `None`: one named after the cluster
    /// and the node.
    pub cgroup: Option<String>,
    /// Speed and frequency of the background comparison of volumes in use.
    pub scrub: ScrubSettings,
    /// Replicas bypass the host's page cache.
    pub direct_io: bool,
    /// The program and the memory limit for backups and restores.
    pub backup_worker: pollux_backup::WorkerProgram,
    /// Time for guests to shut down when the daemon stops. Zero: they are not asked.
    pub stop_guests: Duration,
    /// How long paused guests wait for the next daemon when only this one is stopped. Zero: they wait only after a
    /// crash, or during a known restart ([`ShutdownSignal::restarting`]).
    pub keep_guests: Duration,
    /// The sysrq trigger file. `None`: fault injection cannot reset this host.
    pub reset_by: Option<PathBuf>,
    /// The clock that tells dates.
    pub wall: pollux_stamps::WallClock,
}

/// Runs the daemon with QEMU guests until SIGTERM, SIGINT or SIGUSR2.
///
/// # Errors
/// [`DaemonRunError`]: the daemon could not start, or a part that it depends on failed.
pub fn run(config: DaemonRunConfig) -> LocalBoxFuture<'static, Result<(), DaemonRunError>> {
    // Boxed, or an optimised build would compile the whole daemon again in the caller's crate.
    Box::pin(run_on_this_host(config))
}

/// Sets up the process, and runs the daemon with real signals and QEMU.
async fn run_on_this_host(config: DaemonRunConfig) -> Result<(), DaemonRunError> {
    pollux_panics::install_hook();
    raise_open_file_limit();
    let shutdown = ShutdownSignal::listen()?;

    let qemu = config.qemu.clone();
    let firmware = config.firmware.clone();
    let users = config.users;
    let ioeventfd = config.ioeventfd;
    let numa = config.numa;
    let machines = move |group: &str| {
        let launcher = QemuGuestLauncher::start(qemu, &firmware, users, group, ioeventfd, numa)?;
        Ok(Arc::new(launcher) as Arc<dyn HostHypervisorBackend>)
    };
    tokio::select! {
        result = Box::pin(run_with(config, shutdown, machines)) => result,
        Err(source) = watchdog::feed() => Err(DaemonRunError::Io { what: "the watchdog's thread", source }),
    }
}

/// Runs a daemon until `shutdown` is signalled. `machines` creates the guest platform from the cgroup's name. It is
/// called once no earlier process of this node is left, and never on a witness.
///
/// # Errors
/// As [`run`].
pub async fn run_with(
    config: DaemonRunConfig,
    shutdown: ShutdownSignal,
    machines: impl FnOnce(&str) -> std::io::Result<Arc<dyn HostHypervisorBackend>> + Send,
) -> Result<(), DaemonRunError> {
    let dir = StateDir::open(&config.dir);
    if !dir.is_initialized() {
        return Err(DaemonRunError::NoNode(config.dir));
    }

    // Held until the exit, so that no second daemon uses this state directory.
    let _lock = dir.lock()?;
    let metrics_listener = match config.metrics {
        Some(address) => {
            let bound = bind_address::listen_tcp(address);
            Some(bound.map_err(|source| MetricsError::Listen { address, source })?)
        }
        None => None,
    };
    let Some((daemon, node)) = open_daemon(&config, &dir, &shutdown.requested, machines).await? else { return Ok(()) };

    let guests_off = CancellationToken::new();
    let api_stop = CancellationToken::new();
    let run = RunningDaemon { config, dir, node, daemon, shutdown, guests_off, api_stop };
    // `run_until_shutdown` ends all the others, by cancelling the two tokens.
    let (served, result, ..) = tokio::join!(
        run.serve_socket(),
        run.run_until_shutdown(),
        run.serve_https(),
        run.monitor(),
        run.do_cluster_work(),
        run.api_stop.run_until_cancelled(Box::pin(crate::nodes::links::configure(&run.daemon.nodes))),
        run.api_stop.run_until_cancelled(heap_release::run()),
        run.inject_faults(),
        run.serve_metrics(metrics_listener)
    );

    run.disconnect().await;
    tracing::info!("the daemon has stopped");
    result.and(served)
}

/// A daemon from the time it serves peers until it exits.
struct RunningDaemon {
    config: DaemonRunConfig,
    dir: StateDir,
    node: NodeConfigFile,
    daemon: Arc<Daemon>,
    shutdown: ShutdownSignal,
    /// Cancelled once this node's own guests are off. Services for other nodes continue until then.
    guests_off: CancellationToken,
    /// Cancelled once there is nothing left to report on.
    api_stop: CancellationToken,
}

impl RunningDaemon {
    /// Serves the API. Without it the daemon cannot be controlled, so it exits.
    async fn serve_socket(&self) -> Result<(), DaemonRunError> {
        let served = server::serve(self.daemon.clone(), &self.config.socket, self.api_stop.clone()).await;
        self.shutdown.requested.cancel();
        served.map_err(|error| DaemonRunError::Api(error.to_string()))
    }

    /// Serves the HTTPS API, and deletes expired uploads.
    async fn serve_https(&self) {
        let daemon = self.daemon.clone();
        let settings = self.config.port.clone();
        let stop = self.api_stop.clone();
        // A separate task, so that neither a flood of connections nor certificate I/O blocks the rest.
        let served = TaskTracker::new().spawn(async move {
            let port = Box::pin(https::run(&daemon.access, daemon.clone(), settings.as_ref(), &stop));
            tokio::join!(port, stop.run_until_cancelled(supervise(|| daemon.transfers.uploads.sweep())));
        });
        // A panic is either contained, or ends the process.
        let _ = served.await;
    }

    /// Manages this node's guests until shutdown, then keeps or stops them.
    async fn run_until_shutdown(&self) -> Result<(), DaemonRunError> {
        let Self { config, dir, node, daemon, shutdown, .. } = self;
        let result = tokio::select! {
            () = shutdown.requested.cancelled() => Ok(()),
            result = self.manage() => result,
            // A node must not go on once it was removed, or once its log has lost entries (safety rule 23).
            removed = node_removal::wait_removed(&daemon.cluster) => Err(removed),
            forgot = node_removal::wait_log_loss(&daemon.cluster, dir, node) => Err(forgot),
        };

        // Only a requested shutdown gives the guests time. A second signal (`forced`) cuts that short.
        if result.is_ok() {
            let restarting = shutdown.restarting.is_cancelled();
            let timeouts =
                shutdown::DaemonShutdownTimeouts { stop: config.stop_guests, keep: config.keep_guests, restarting };
            shutdown.forced.run_until_cancelled(Box::pin(shutdown::keep_or_stop_guests(daemon, timeouts))).await;
        }

        // This ends the leader's work on this node, which the guests may have needed to migrate or shut down.
        self.guests_off.cancel();
        // The API stays up meanwhile, so it can still report on the VMs.
        stop_vms_and_volumes(&daemon.local, shutdown.restarting.is_cancelled()).await;
        // The cluster may still need this node's vote to complete the removal.
        if matches!(result, Err(DaemonRunError::Removed { .. })) {
            node_removal::leave(&daemon.cluster).await;
        }
        self.api_stop.cancel();
        result
    }

    /// Counts events for the metrics, samples the resource usage, and watches for stalls of the async runtime.
    async fn monitor(&self) {
        let monitoring = &self.daemon.monitoring;
        let sampled = futures::future::join3(
            supervise(|| usage::watch(monitoring)),
            supervise(|| history::save_regularly(monitoring)),
            supervise(|| crate::monitoring::disk_pauses::watch(monitoring)),
        );
        let counted = join(supervise(|| metrics_collector::count_events(monitoring)), sampled);
        // A task of its own, so that it runs on the workers that it watches.
        let stalls = TaskTracker::new()
            .spawn(self.api_stop.clone().run_until_cancelled_owned(metrics::async_runtime_stalls::watch()));
        let _ = tokio::join!(stalls, self.api_stop.run_until_cancelled(Box::pin(counted)));
    }

    /// Does the leader's work whenever this node leads, sends notifications, keeps the hosts' secrets in sync,
    /// schedules backups, and reports on the shared pools.
    async fn do_cluster_work(&self) {
        let work = join4(
            Box::pin(pollux_leader::lead(&self.daemon.leader)),
            Box::pin(notifications::run(&self.daemon.notifications)),
            supervise(|| host_secrets::synchronize(&self.daemon.secrets, &self.daemon.access)),
            supervise(|| backups::lead(&self.daemon.peers)),
        );
        let pool_reports = supervise(|| crate::storage::report_shared_pools(&self.daemon.volumes));
        self.guests_off.run_until_cancelled(join(work, pool_reports)).await;
    }

    /// Runs this node's injected faults, and those of tests.
    async fn inject_faults(&self) {
        let injected = Box::pin(chaos::run_injector(&self.daemon.chaos));
        let hooks = cluster_log::follow_test_hooks(&self.daemon.cluster.consensus, &self.config.dir);
        self.api_stop.run_until_cancelled(join(injected, hooks)).await;
    }

    /// Serves metrics to anyone, if that is wanted.
    async fn serve_metrics(&self, metrics_listener: Option<TcpListener>) {
        if let Some(listener) = metrics_listener {
            server::serve_metrics(self.daemon.clone(), listener, self.api_stop.clone()).await;
        }
    }

    /// Starts managing volumes and VMs, and cleans up after the previous daemon. Then it runs this host's background
    /// work, such as backups, until shutdown.
    async fn manage(&self) -> Result<(), DaemonRunError> {
        // These are the journals of VM creations that earlier daemons did not finish. Any written from here on belong
        // to this daemon.
        let leftovers = storage::vm_creation_journal::load_leftovers(&self.dir);
        let consensus = &self.daemon.cluster.consensus;
        let crash =
            rescue_lease::renew_during(consensus, &*self.daemon.local.hypervisor, Box::pin(self.start())).await?;

        let pruning = async {
            // `moved` has the new addresses of other nodes, for as long as the log may hold their old ones.
            if !self.node.moved.is_empty() {
                bind_address::prune_old_addresses(&self.daemon.nodes, self.node.clone()).await;
            }
        };
        let recovering = Box::pin(async {
            storage::vm_creation_journal::clean_up(&self.daemon.cluster, leftovers).await;
            self.daemon.transfers.restart_transfers().await;
        });
        let sweeping = retained_memory::sweep(&self.daemon.vms);
        let uplinks = Box::pin(uplink_monitor::run(&self.daemon.uplinks));
        let ca_key = Box::pin(ca_key_replication::run(&self.daemon.ca_key));
        let reporting = Box::pin(async {
            crash_report::propose(&self.daemon.cluster, crash).await;
            poisonous_entry::report_drop(&self.daemon.cluster, &self.dir).await;
        });
        let upkeep = join5(pruning, recovering, sweeping, uplinks, ca_key);
        let work = join3(reporting, upkeep, Box::pin(backups::run(&self.daemon.backups)));
        self.shutdown.requested.run_until_cancelled(work).await;
        Ok(())
    }

    /// Commits this incarnation of the daemon, then starts to manage the node's volumes and VMs. Returns the entry that
    /// reports a crash of the previous daemon.
    async fn start(&self) -> Result<Option<Command>, DaemonRunError> {
        let Self { dir, daemon, .. } = self;
        if !daemon.cluster.is_witness() {
            // Removes the control groups with which an earlier daemon throttled vCPUs. A witness has no guests.
            pollux_qemu::sweep_throttles();
        }
        // The file holds the first log entry of a new cluster. It stays until this daemon's start has committed, so a
        // crash before that repeats the bootstrap.
        if dir.bootstrap_file().exists() {
            startup_entries::bootstrap_cluster(&daemon.cluster.consensus, &dir::read_json(&dir.bootstrap_file())?)
                .await?;
        }
        failpoints::at(failpoints::Failpoint::DaemonStart).await;
        let facts = if daemon.cluster.is_witness() {
            host_info::for_witness()
        } else {
            host_info::gather(&*daemon.local.hypervisor, daemon.ca_key.key.get().is_some()).await
        };

        let consensus = &daemon.cluster.consensus;
        let node = daemon.cluster.identity.node();
        let proposal = |command| Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: daemon.cluster.ids.next_id(),
            proposer: node,
            at: daemon.cluster.wall.now(),
            command,
        };
        let incarnation =
            startup_entries::begin_incarnation(consensus, node, (self.node.listen, facts), proposal).await?;
        dir.remove_bootstrap_file()?;
        // Heartbeats begin only now, so they prove that this daemon's start and address are in the log.
        consensus.announce_incarnation(incarnation);

        // No work starts from a state that may be outdated (safety rule 3).
        startup_entries::confirm_current(consensus).await;
        let me = Owner { node, incarnation };
        // The boot ID tells a restart of the daemon from a reboot of the host, which loses memory and unflushed writes.
        let boot = host_info::boot_id().map_err(|source| DaemonRunError::Io { what: "the host's boot id", source })?;
        // Volumes and VMs share one bandwidth limit.
        let bulk = Arc::new(BandwidthBudget::new(self.config.bulk_bandwidth));
        // VMs come last: they need their volumes, and must find their kept guests instead of booting anew.
        self.start_volumes(me, boot.clone(), bulk.clone());
        let crash = self.adopt_kept_guests(boot.clone()).await?;
        let report = crash.and_then(|crash| crash_report::to_command(&daemon.cluster, crash));
        self.start_vms(me, boot, bulk)?;
        Ok(report)
    }

    /// Starts serving this node's replicas, and lets its VMs open volumes.
    fn start_volumes(&self, me: Owner, boot_id: String, bulk_bandwidth: Arc<BandwidthBudget>) {
        let daemon = &self.daemon;
        let volumes = NodeStorage::start(pollux_pools::StorageDeps {
            me,
            // After a disaster recovery, the pools are still named after the original cluster.
            cluster: self.node.origin.clone().unwrap_or_else(|| daemon.cluster.identity.cluster().to_string()),
            consensus: daemon.cluster.consensus.clone(),
            endpoint: daemon.peers.endpoint.for_purpose(pollux_link::LinkPurpose::Storage),
            boot_id,
            mounts_dir: self.dir.pools(),
            failure_counts_dir: self.dir.pool_failures(),
            bulk_bandwidth,
            backups: Arc::new(DaemonRestoreSource(Arc::downgrade(&daemon.backups))),
            program: self.config.backup_worker.path.clone(),
            pool_keys: Arc::new(crate::storage::HostPoolKeys(Arc::downgrade(&daemon.secrets))),
            scrub: self.config.scrub,
            direct_io: self.config.direct_io,
            wall_clock: daemon.cluster.wall.clone(),
        });
        daemon.local.hypervisor.set_volume_provider(Arc::new(volumes.clone()));
        // Set once, here.
        let _ = daemon.local.volumes.set(volumes);
    }

    /// Adopts the guests kept by the previous daemon, and prepares to keep them for the next.
    async fn adopt_kept_guests(&self, boot_id: String) -> Result<Option<DaemonCrashReport>, DaemonRunError> {
        let applied = self.daemon.cluster.consensus.watch().borrow().clone();
        let node = self.daemon.cluster.identity.node();
        let state = applied.state.clone();
        let kept_guests = KeptGuestStoreConfig {
            dir: self.dir.guests(),
            boot_id,
            wait: shutdown::keep_timeout(self.config.keep_guests),
            // A guest was kept at the generation `left`. It is discarded if anyone else may have run it since (safety
            // rule 22).
            resume_generation: Box::new(move |vm, left| {
                let replicated = VmReplicatedState::from_state(&applied.state, applied.applied, vm);
                replicated.vm?.kept_generation(left, node)
            }),
            volume_generation: Box::new(move |volume| Some(state.volumes.get(&volume)?.generation)),
        };
        let kept = self.daemon.local.hypervisor.enable_kept_guests(kept_guests).await;
        kept.map_err(|source| DaemonRunError::Io { what: "the guests kept by the previous daemon", source })
    }

    /// Starts the actors that run this node's VMs as the log says. `me` is this node with its new incarnation.
    fn start_vms(&self, me: Owner, boot: String, bulk_bandwidth: Arc<BandwidthBudget>) -> Result<(), DaemonRunError> {
        let daemon = &self.daemon;
        // The markers prove to a later daemon that a standby never ran its guest here.
        let markers = GuestNeverRanMarkers::open(self.dir.standby(), boot)
            .map_err(|source| DaemonRunError::Io { what: "the standby markers", source })?;
        tracing::info!(%me, "managing VMs");
        let vms = VmActorRegistry::start(VmActorSharedContext {
            guard_context: pollux_agent::GuardContextCache::default(),
            me,
            launcher: daemon.local.hypervisor.clone(),
            log: Arc::new(ConsensusWithMetrics(daemon.cluster.consensus.clone())),
            endpoint: daemon.peers.endpoint.clone(),
            bulk_bandwidth,
            boot_limit: pollux_agent::BootLimit::for_cpus(std::thread::available_parallelism().map_or(1, usize::from)),
            markers,
            timeouts: VmTimeouts::default(),
            tasks: TaskTracker::new(),
            clock: DaemonUptimeClock::start(),
            wall_clock: daemon.cluster.wall.clone(),
            changes: daemon.changes.clone(),
            ids: IdGenerator::random(),
            leases: GuestLeases::default(),
            stop_guests_and_exit: CancellationToken::new(),
            keep_guests_and_exit: CancellationToken::new(),
        });
        // Set once, here.
        let _ = daemon.local.vms.set(vms);
        Ok(())
    }

    /// Shuts down consensus, then the peer connections.
    async fn disconnect(&self) {
        let closing = async {
            self.daemon.cluster.consensus.shutdown().await;
            self.daemon.peers.endpoint.close().await;
        };
        if tokio::time::timeout(Duration::from_millis(SHUTDOWN_MS_MAX), closing).await.is_err() {
            tracing::error!("the daemon did not shut down cleanly in time");
        }
    }
}

/// Stops the node's VMs, then closes their volumes.
async fn stop_vms_and_volumes(local: &LocalRuntime, restarting: bool) {
    if let Some(vms) = local.vms()
        && tokio::time::timeout(Duration::from_millis(VM_SHUTDOWN_MS_MAX), vms.shutdown()).await.is_err()
    {
        tracing::error!("the VMs did not stop in time; they die with this process");
    }

    // After a restart, the next daemon can still use the retained memory (safety rule 26).
    if !restarting {
        local.hypervisor.free_retained_memory().await;
    }
    local.hypervisor.close();
    if let Some(volumes) = local.volumes()
        && tokio::time::timeout(Duration::from_millis(SHUTDOWN_MS_MAX), volumes.shutdown()).await.is_err()
    {
        tracing::error!("the replicas of this node were not closed in time");
    }
}

/// Opens the node's state and starts serving peers. `None`: shutdown was requested.
async fn open_daemon(
    config: &DaemonRunConfig,
    dir: &StateDir,
    stop: &CancellationToken,
    machines: impl FnOnce(&str) -> std::io::Result<Arc<dyn HostHypervisorBackend>>,
) -> Result<Option<(Arc<Daemon>, NodeConfigFile)>, DaemonRunError> {
    // A disaster recovery may have staged a new identity and log. They take effect before either is read.
    cluster_identity_switch::finish(dir)?;
    // Only in test builds: files in this directory make the daemon fail at chosen points.
    failpoints::look_in(&config.dir);
    let mut node: NodeConfigFile = dir::read_json(&dir.node_file())?;
    let identity = NodeTlsIdentity::load(&dir.identity())?;
    // A node that lacks entries it had acknowledged never rejoins under this identity (safety rule 23).
    if let Some(what) = node.forgot {
        return Err(DaemonRunError::LogEntriesLost { name: identity.name().to_owned(), what });
    }

    let ca_key = load_ca_key(dir, &identity)?;
    let cgroup = cgroup_name(config, &node, &identity);
    let hypervisor: Arc<dyn HostHypervisorBackend> = if identity.role() == PeerMembershipRole::Witness {
        Arc::new(WitnessPlatform)
    } else {
        machines(&cgroup).map_err(|error| DaemonRunError::Host(error.to_string()))?
    };
    // After an injected kill, the node stays down until that fault expires.
    if !chaos::delay_startup(dir, stop, &config.socket).await {
        return Ok(None);
    }

    let prometheus = metrics::install().map_err(MetricsError::from)?;
    let guard = poisonous_entry::open_guard(&config.dir)?;
    // It tells peers to try again until `open` below gives it the daemon.
    let service = Arc::new(PeerService::new(guard.clone()));
    let mut binding = QuicEndpointOptions::new(node.listen, identity.clone());
    // The new addresses of other nodes, which the log may not have yet.
    binding.moved.clone_from(&node.moved);
    // Bind even if the host lacks the address, since a node with other links can work without it.
    // Only the log knows whether the node has other links, and the log needs the endpoint.
    binding.freebind = true;
    let endpoint = QuicEndpoint::bind(binding, service.clone())?;
    if let Some(log) = known_log(dir, &node)?
        && let Some(stuck) = Box::pin(StuckLog::after_crash(&dir.log(), log, &guard)).await?
    {
        let dropped = poisonous_entry::wait_until_dropped(stuck, &endpoint, identity.node(), stop, &config.socket);
        if !Box::pin(dropped).await? {
            endpoint.close().await;
            return Ok(None);
        }
    }
    let consensus = open_log(dir, &mut node, &identity, endpoint.clone(), guard).await?;
    if !bind_address::wait_until_reachable(node.listen, &consensus, stop, &config.socket).await {
        consensus.shutdown().await;
        endpoint.close().await;
        return Ok(None);
    }

    let image_tool =
        QemuImg { program: QEMU_IMG.into(), identity: config.users.for_image_tool(), limits: QemuImgLimits::default() };
    let parts = DaemonParts {
        dir: dir.clone(),
        identity,
        ca_key,
        consensus,
        endpoint,
        hypervisor,
        prometheus,
        image_tool,
        node_backups: NodeBackups::new(config.backup_worker.clone(), cgroup),
        sysrq_trigger: config.reset_by.clone(),
        wall: config.wall.clone(),
    };
    let daemon = Arc::new_cyclic(|daemon: &Weak<Daemon>| Daemon::new(parts, daemon.clone()));

    service.open(daemon.clone());
    tracing::info!(node = daemon.cluster.identity.name(), listen = %node.listen, "the daemon is listening");
    Ok(Some((daemon, node)))
}

/// The cluster's CA key, if this node has it and may use it.
fn load_ca_key(dir: &StateDir, identity: &NodeTlsIdentity) -> Result<Option<ClusterCa>, DaemonRunError> {
    let path = dir.authority();
    if !path.exists() {
        return Ok(None);
    }
    if identity.role() == PeerMembershipRole::Witness {
        tracing::error!(
            path = %path.display(),
            "only members may hold the cluster's CA key: this witness does not use it; delete it here"
        );
        return Ok(None);
    }
    Ok(Some(ClusterCa::load(&path)?))
}

/// The name of the control group for the node's VMs.
fn cgroup_name(config: &DaemonRunConfig, node: &NodeConfigFile, identity: &NodeTlsIdentity) -> String {
    config.cgroup.clone().unwrap_or_else(|| {
        // After a disaster recovery, the group keeps the name of the original cluster.
        let cluster = node.origin.clone().unwrap_or_else(|| identity.cluster().to_string());
        format!("pollux-{}-{}", cluster.get(..8).unwrap_or(&cluster), identity.node())
    })
}

/// The ID of the node's log, unless this is its first start.
fn known_log(dir: &StateDir, node: &NodeConfigFile) -> Result<Option<RaftStoreId>, DaemonRunError> {
    node.log.as_deref().map(str::parse).transpose().map_err(|_| DaemonRunError::LogName(dir.node_file()))
}

/// Starts the consensus layer with the node's log. From its first start on the node accepts that log and no other.
async fn open_log(
    dir: &StateDir,
    node: &mut NodeConfigFile,
    identity: &NodeTlsIdentity,
    endpoint: QuicEndpoint,
    poison_guard: Arc<PoisonGuard>,
) -> Result<Consensus, DaemonRunError> {
    // Each log has an ID. Checking it keeps a node from voting with an empty or foreign log, as if it had never
    // acknowledged anything.
    let known = known_log(dir, node)?;
    let store = RaftStoreLocation::Dir { path: dir.log(), known };
    let config = ConsensusConfig {
        safety_checks: safeguard_switches::rules(),
        poison_guard,
        ..ConsensusConfig::new(identity.node(), store)
    };
    let consensus = Consensus::start(config, endpoint).await?;
    if known.is_none() {
        node.log = Some(consensus.store().to_string());
        dir::write_json(&dir.node_file(), &*node)?;
    }
    Ok(consensus)
}

/// Lifts the soft limit to the hard one. A shell's 1,024 files are used up by 150 disks.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}
