//! Forms the cluster, and fills it with VMs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pollux_api::{CreateVm, JoinTokenRequest, SetNodeRack};
use pollux_http::client::ApiClient;
use pollux_lab::Lab;
use pollux_link::NodeTlsIdentity;
use pollux_state::{
    ApplyOutcome, ClusterState, Command, VmCommand,
    changes::Baseline,
    id::{MacAddr, NodeId, PoolId},
    node::HostCapabilities,
    vm::{AttachedDisk, DesiredVmState, LockstepPolicy, Protection, Vm, VmSpec},
};
use pollux_state_dir::{bootstrap, dir::StateDir};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{
    played_host::{PlayedHost, PlayedWorld},
    throughput::CLIENTS,
};
use crate::testbed::BenchWorkspace;

/// The real daemons, and the number of racks.
pub(super) const VOTERS: u8 = 5;
const RACKS: usize = VOTERS as usize;
/// The port of the first played host.
const FIRST_PORT: u16 = 8_000;
/// The longest wait for anything.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Hosts that join at once, and VMs that are created at once.
const JOINS_MAX: usize = 5;
const CREATIONS_MAX: usize = 256;

pub(super) struct LargeCluster<'a> {
    pub(super) workspace: &'a BenchWorkspace,
    pub(super) lab: &'a Lab,
    pub(super) hosts: Vec<Arc<PlayedHost>>,
    pub(super) world: Arc<PlayedWorld>,
}

/// The stopped VM that a client changes.
pub(super) fn client_vm(client: usize) -> String {
    format!("client-{client}")
}

/// The VMs that should run.
pub(super) fn running(state: &ClusterState) -> impl Iterator<Item = &Vm> {
    state.vms.values().filter(|vm| vm.desired == DesiredVmState::Running)
}

/// Puts hosts into the racks in turn.
fn rack(number: usize) -> SetNodeRack {
    SetNodeRack { rack: Some(format!("r{}", number % RACKS + 1)) }
}

/// The capabilities of a played host: the software of a real node, on a large machine.
async fn played_capabilities(api: &ApiClient) -> Result<HostCapabilities> {
    let real = api.node("n1").await?;
    let capabilities = HostCapabilities {
        version: real.version,
        kernel: real.kernel,
        qemu: real.qemu,
        accelerator: real.accelerator,
        bridges: real.bridges,
        memory_mib: 1 << 20,
        processors: 128,
        ..HostCapabilities::default()
    };
    Ok(capabilities.with_ca_key(false).with_level(real.level))
}

/// Repeats an attempt until it succeeds.
pub(super) async fn retry<T>(what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < TIMEOUT => sleep(Duration::from_millis(200)).await,
            result => return result.with_context(|| format!("timed out waiting for {what}")),
        }
    }
}

impl<'a> LargeCluster<'a> {
    /// Adds played hosts to the lab's nodes, and a stopped VM for each client.
    pub(super) async fn form(workspace: &'a BenchWorkspace, lab: &'a Lab, hosts: u16) -> Result<Self> {
        let mut cluster = Self { workspace, lab, hosts: Vec::new(), world: Arc::default() };
        retry("five voters", async || {
            ensure!(cluster.api("n1")?.cluster().await?.voters.len() == RACKS, "some nodes do not vote");
            Ok(())
        })
        .await?;

        // The real nodes are drained, so that they run no VMs.
        let api = cluster.leader_api().await?;
        let nodes = lab.status()?.nodes;
        for (number, node) in nodes.iter().enumerate() {
            api.set_rack(&node.name, &rack(number)).await?;
            api.drain_node(&node.name, &serde_json::from_value(json!({}))?).await?;
        }

        let facts = played_capabilities(&api).await?;
        let dirs = tempfile::tempdir_in(&workspace.files)?;
        let join = async |number: u16| {
            let name = format!("h{number}");
            let address = SocketAddr::from((*nodes[0].address.ip(), FIRST_PORT + number));
            let token = api.create_token(&JoinTokenRequest { node: name.clone(), ttl_s: 600, witness: false }).await?;
            let dir = dirs.path().join(&name);
            bootstrap::join(&dir, &token.token, address).await?;
            api.set_rack(&name, &rack(number.into())).await?;
            let identity = NodeTlsIdentity::load(&StateDir::open(&dir).identity())?;
            let host = PlayedHost::bind(identity, address, facts.clone(), cluster.world.clone())?;
            host.power_on();
            anyhow::Ok(host)
        };
        let joined = stream::iter(0..hosts - u16::from(VOTERS)).map(join).buffered(JOINS_MAX).try_collect().await?;
        cluster.hosts = joined;
        cluster.world.tasks.spawn(notify_hosts(cluster.world.clone(), cluster.hosts.clone()));
        cluster.wait_for("the pools", |state| state.pools.len() == cluster.hosts.len()).await?;

        for client in 0..CLIENTS[CLIENTS.len() - 1] {
            api.create_vm(&cluster.new_vm(&client_vm(client), &cluster.host(client).name, &[])?).await?;
        }
        cluster.wait_healthy().await?;
        Ok(cluster)
    }

    /// Creates, starts and protects VMs.
    pub(super) async fn populate(&self, vms: u32) -> Result<()> {
        let state = self.state();
        let template = &state.vm_named(&client_vm(0)).context("there is no VM to copy")?.spec;
        let pools: BTreeMap<NodeId, PoolId> =
            state.pools.values().filter_map(|pool| Some((pool.node?, pool.id))).collect();
        let created = stream::iter(0..vms as usize).map(|number| self.create_running_vm(number, template, &pools));
        created.buffer_unordered(CREATIONS_MAX).try_collect::<()>().await?;

        self.wait_for("all VMs to run", |state| running(state).all(|vm| vm.committed_to_lease)).await?;
        self.wait_healthy().await?;
        let listed = self.leader_api().await?.vms().await?;
        let reported = listed.iter().filter(|vm| vm.runtime == pollux_api::VmRunStateView::Running).count();
        ensure!(reported == vms as usize, "only {reported} of {vms} VMs are listed as running");
        Ok(())
    }

    async fn create_running_vm(
        &self,
        number: usize,
        template: &VmSpec,
        pools: &BTreeMap<NodeId, PoolId>,
    ) -> Result<()> {
        let home = self.host(number);
        let name = format!("guest-{number:04}");
        let mirror = self.mirror_host(number);
        let mut spec = VmSpec {
            name: name.clone(),
            memory_mib: 1024 << (number % 4),
            uuid: None,
            ports: None,
            ..template.clone()
        };
        let [.., high, low] = number.to_be_bytes();
        for nic in &mut spec.nics {
            nic.mac = MacAddr([0x52, 0x54, 0x01, 0, high, low]);
        }

        for disk in ["system", "data"] {
            let pools = vec![pools[&home.node], pools[&mirror.node]];
            let created =
                home.commit(Command::CreateVolume { name: format!("{name}-{disk}"), size: 32 << 30, pools }).await?;
            let ApplyOutcome::VolumeCreated(volume) = created else {
                bail!("unexpected outcome of creating a volume: {created:?}")
            };
            spec.disks.push(AttachedDisk::data(volume));
        }

        let created =
            home.commit(Command::CreateVm { spec, home: home.node, desired: DesiredVmState::Running }).await?;
        let ApplyOutcome::VmCreated(vm) = created else { bail!("unexpected outcome of creating a VM: {created:?}") };
        let protect =
            VmCommand::SetProtection { vm, protection: Protection::Restart, policy: LockstepPolicy::default() };
        retry("its replicas", async || home.commit(protect.clone().into()).await).await.map(drop)
    }

    /// The host of a VM's second replicas. Each host mirrors to all hosts of the other racks in turn.
    fn mirror_host(&self, vm_number: usize) -> &PlayedHost {
        let hosts = self.hosts.len();
        let home_rack = vm_number % hosts % RACKS;
        let in_other_racks: Vec<usize> = (0..hosts).filter(|host| host % RACKS != home_rack).collect();
        let round = vm_number / hosts;
        self.host(in_other_racks[(vm_number + round) % in_other_racks.len()])
    }

    /// The request for a stopped VM with a NIC.
    pub(super) fn new_vm(&self, name: &str, node: &str, volumes: &[&str]) -> Result<CreateVm> {
        let kernel = &self.workspace.programs.kernel;
        let nics = json!([{ "bridge": "br0" }]);
        let request =
            json!({ "name": name, "node": node, "volumes": volumes, "kernel": kernel, "nics": nics, "start": false });
        Ok(serde_json::from_value(request)?)
    }

    /// One of the played hosts, in turn.
    pub(super) fn host(&self, number: usize) -> &PlayedHost {
        &self.hosts[number % self.hosts.len()]
    }

    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.world.state()
    }

    pub(super) fn api(&self, node: &str) -> Result<ApiClient> {
        Ok(ApiClient::new(self.lab.host(node)?.socket().context("the node has no socket")?))
    }

    /// The leader's name and term.
    pub(super) async fn leader(&self, observer: &str) -> Result<(String, u64)> {
        retry("a leader", async || {
            let status = self.api(observer)?.cluster().await?;
            Ok((status.leader.context("there is none")?, status.term))
        })
        .await
    }

    pub(super) async fn leader_api(&self) -> Result<ApiClient> {
        let (leader, _) = self.leader("n1").await?;
        self.api(&leader)
    }

    pub(super) async fn wait_healthy(&self) -> Result<()> {
        retry("a healthy cluster", async || {
            let status = self.api("n1")?.cluster().await?;
            ensure!(status.healthy, "{:?}", status.problems.first());
            ensure!(
                status.voters.iter().all(|voter| voter.starts_with('n')),
                "a played host votes: {:?}",
                status.voters
            );
            Ok(())
        })
        .await
    }

    /// Waits until the played hosts have received such a state.
    pub(super) async fn wait_for(&self, what: &str, is_reached: impl Fn(&ClusterState) -> bool) -> Result<()> {
        // Not for each entry: the condition examines all VMs.
        let poll = async {
            while !is_reached(&self.state()) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, poll).await.with_context(|| format!("timed out waiting for {what}"))
    }
}

/// Wakes the hosts that entries concern.
async fn notify_hosts(world: Arc<PlayedWorld>, hosts: Vec<Arc<PlayedHost>>) {
    let mut applied = world.log.watch();
    let mut baseline = Baseline::default();
    while applied.changed().await.is_ok() {
        let state = applied.borrow_and_update().state.clone();
        let nodes = affected_nodes(&state, &baseline);
        for host in &hosts {
            if nodes.contains(&host.node) {
                host.affected.notify_one();
            }
        }
        baseline = state.baseline();
    }
}

/// The homes of changed VMs that should run, and the nodes that have yet to create a replica of a changed volume.
fn affected_nodes(state: &ClusterState, baseline: &Baseline) -> BTreeSet<NodeId> {
    let affected = state.affected_since(baseline);
    let mut nodes = BTreeSet::new();
    for vm in affected.vms.iter().filter_map(|id| state.vms.get(id)) {
        if vm.desired == DesiredVmState::Running {
            nodes.insert(vm.home);
        }
    }
    for volume in affected.volumes.iter().filter_map(|id| state.volumes.get(id)) {
        for replica in volume.replicas.values() {
            if !replica.is_created
                && let Some(pool) = state.pools.get(&replica.pool)
            {
                nodes.extend(pool.node);
            }
        }
    }
    nodes
}
