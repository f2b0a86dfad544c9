//! The verbs of the API: each reads the applied state, or puts a command to the log.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::future::BoxFuture;
use pollux_api::{
    ApiError, ClusterView, CreateVm, DeleteVm, DeleteVolume, ErrorCode, EventView, EventsView, FailOverVm, LATELY_MAX,
    LockstepPreflight, MigrateVm, NodeView, OperationView, Preflight, PreflightView, Problem, ProtectVm, ReleaseVm,
    RemoveNode, RemovedView, Runtime, StartVm, StopVm, TakeBack, TokenRequest, TokenView, VmLog, VmView, VolumeView,
    WhyView, console::Start,
};
use pollux_hooks::fault_points::{self, Place};
use pollux_http::{Backend, Cluster, console::Duplex};
use pollux_link::Token;
use pollux_state::{
    ClusterState, Command, VmCommand,
    id::Owner,
    level::WITNESS_SINCE,
    node::Node,
    operation::{MoveWishes, Operation, OperationKind},
    placement::Scheduler,
    vm::{Desired, Phase, Protection, Terms, Vm},
};
use tokio::sync::watch;

use super::{care, forward, storage, views::Sight, why};
use crate::{
    api::{Api, Down, PROPOSE_MS_MAX, READ_MS_MAX, down_in, refused},
    lookup::{host_named, node_named, takes_vms, vm_named},
    problems::{at_risk, cannot_restart, lost_host, on_faulty_host},
    question::{Doing, ask},
};

/// Longest time to confirm that a read is current, in milliseconds: longer than an election.
const CURRENT_MS_MAX: u64 = 5_000;
/// Longest life of a join token, in seconds: a week.
const TOKEN_TTL_S_MAX: u64 = 7 * 24 * 3600;

impl Api {
    async fn doing(&self, vm: &Vm) -> Doing {
        match vm.phase.owner() {
            Some(owner) => forward::ask(&self.0, owner.node, ask::Doing(vm.id)).await.unwrap_or_default(),
            None => Doing { runtime: Some(Runtime::None), ..Doing::default() },
        }
    }

    /// VMs that stand still although they may run, whose firmware's variables are not saved, or that are cut off from their network, and
    /// clocks that differ, as the nodes tell.
    async fn in_trouble(&self, state: &ClusterState, down: &Down) -> Vec<Problem> {
        let nodes: Vec<&Node> = state.nodes.values().filter(|node| !down.contains(&node.id)).collect();
        let asked = nodes.iter().map(|node| super::clocks::troubles(&self.0, node.id));
        let (told, clocks): (Vec<_>, Vec<_>) = futures::future::join_all(asked).await.into_iter().unzip();
        let clocks = nodes.iter().zip(clocks).filter_map(|(node, ahead)| Some((node.name.clone(), ahead?))).collect();
        let mut problems: Vec<Problem> =
            told.into_iter().flat_map(|told| super::problems::of_guests(state, told)).collect();
        problems.extend(super::clocks::problems(clocks));
        problems
    }

    async fn vm_view(&self, state: &ClusterState, vm: &Vm) -> VmView {
        let doing = self.doing(vm).await;
        let status = self.consensus().status();
        Sight { state, consensus: &status, health: None }.vm(vm, doing)
    }

    pub(super) async fn named_vm(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.applied();
        Ok(self.vm_view(&state, vm_named(&state, name)?).await)
    }

    async fn operation_view(&self, state: &Arc<ClusterState>, operation: &Operation) -> OperationView {
        let progress = match operation.kind {
            OperationKind::Migrate { .. } if operation.waits() => self.mirroring(state, operation.id).await,
            // While it arrives, the source still knows how far it got.
            OperationKind::Migrate { vm, from, .. } if operation.ended.is_none() => {
                forward::ask(&self.0, from, ask::Doing(vm)).await.unwrap_or_default().progress
            }
            OperationKind::Migrate { .. } | OperationKind::MoveVolume { .. } | OperationKind::Drain { .. } => None,
        };
        let status = self.consensus().status();
        Sight { state, consensus: &status, health: None }.operation(operation, progress)
    }
}

impl Backend for Api {
    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    fn current(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let read = self.consensus().linearizable(Duration::from_millis(CURRENT_MS_MAX)).await;
            read.map(drop).map_err(|error| {
                let (name, error) = (self.0.identity.name(), self.applied().in_names(&error.to_string()));
                let touched = self.age_ms().map_or_else(
                    || "it has had no contact with a leader since its daemon started".to_owned(),
                    |ms| format!("its last contact with a leader was {} s ago", ms / 1000),
                );
                ApiError::new(
                    ErrorCode::NoQuorum,
                    format!("no quorum: {name} cannot confirm the current state; {touched} ({error})"),
                )
                .node(name)
                .todo(
                    "add --stale to see the state at that time; see the unreachable nodes with `pollux cluster status`",
                )
            })
        })
    }

    fn age_ms(&self) -> Option<u64> {
        self.consensus().touched().map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX))
    }

    fn events(&self, after: Option<u64>) -> BoxFuture<'_, Result<EventsView, ApiError>> {
        Box::pin(async move {
            let mut state = self.applied();
            // This node may be behind the one that gave the cursor, which passes. One read tells that from a cursor of another
            // cluster, which would wait in silence until this one has had as many events. Whoever waits for news pays for none.
            if let Some(after) = after.filter(|after| *after > state.last_event)
                && self.consensus().linearizable(Duration::from_millis(READ_MS_MAX)).await.is_ok()
            {
                state = self.applied();
                if after > state.last_event {
                    let why = format!("event {after} does not exist: the newest event is {}", state.last_event);
                    return Err(ApiError::new(ErrorCode::FailedPrecondition, why)
                        .todo("the cursor belongs to another cluster; start without one"));
                }
            }
            let status = self.consensus().status();
            let sight = Sight { state: &state, consensus: &status, health: None };
            Ok(EventsView::after(state.events.iter().map(|event| sight.event(event)), after))
        })
    }

    fn delete_vm<'a>(&'a self, name: &'a str, request: DeleteVm) -> BoxFuture<'a, Result<VmView, ApiError>> {
        Box::pin(async move { self.delete(name, request).await })
    }

    fn delete_volume<'a>(
        &'a self,
        name: &'a str,
        request: DeleteVolume,
    ) -> BoxFuture<'a, Result<VolumeView, ApiError>> {
        Box::pin(async move { self.delete_unused(name, request).await })
    }

    fn vm_log<'a>(&'a self, name: &'a str, from: u64) -> BoxFuture<'a, Result<VmLog, ApiError>> {
        Box::pin(async move {
            let state = self.applied();
            let vm = vm_named(&state, name)?;
            let node = vm.phase.owner().map_or(vm.home, |owner| owner.node);
            let log = forward::log(&self.0, node, vm.id, from).await.ok_or_else(|| {
                ApiError::new(ErrorCode::NodeUnreachable, format!("the node that runs VM {name} does not respond"))
                    .vm(name)
                    .node(state.node_name(node))
                    .todo(format!("for the remedy see `pollux vm why {name}`"))
            })?;
            Ok(VmLog { next: log.end(), bytes: log.bytes })
        })
    }

    fn console<'a>(&'a self, name: &'a str, start: Start) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>> {
        Box::pin(async move {
            let state = self.applied();
            super::console::open(&self.0, &state, vm_named(&state, name)?, start).await
        })
    }

    fn screen<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>> {
        Box::pin(async move { super::screen::open(&self.0, vm_named(&self.applied(), name)?) })
    }

    fn fill_upload<'a>(
        &'a self,
        id: &'a str,
        content: futures::stream::BoxStream<'static, std::io::Result<bytes::Bytes>>,
    ) -> BoxFuture<'a, Result<pollux_api::UploadView, ApiError>> {
        Box::pin(async move { self.0.uploads.fill(id, content).await })
    }

    fn revocations(&self) -> pollux_trust::Revocations {
        super::web_authority::revocations(&self.0)
    }

    fn user_with(&self, key: &[u8; 32]) -> Option<pollux_api::UserView> {
        self.applied().access.users.iter().find(|(_, user)| user.key == *key).map(super::users::view)
    }

    fn metrics(&self) -> BoxFuture<'_, Result<String, ApiError>> {
        Box::pin(async move { Ok(super::measure::render(&self.0).await) })
    }
}

impl Cluster for Api {
    async fn cluster(&self) -> Result<ClusterView, ApiError> {
        let quorum = self.consensus().linearizable(Duration::from_millis(READ_MS_MAX)).await.is_ok();
        let health = if quorum { self.health().await } else { None };
        let (state, status) = (self.applied(), self.consensus().status());
        let sight = Sight { state: &state, consensus: &status, health: health.as_ref() };
        let mut nodes: Vec<NodeView> = state.nodes.values().map(|node| sight.node(node)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let mut problems = super::problems::of(&state, &status, &nodes, quorum);
        let down = down_in(health.as_ref());
        let (room, compared, troubles) =
            tokio::join!(self.room(&state, &down), self.comparisons(&state, &down), self.in_trouble(&state, &down));
        problems.extend(storage::problems_of(&state, &down, &room));
        problems.extend(storage::shortages_of(&state, &room));
        problems.extend(storage::differences_of(&state, &compared));
        problems.extend(troubles);
        let (gaps, cannot_restart) = super::problems::of_healing(&state, &down, self.0.wall.now());
        problems.extend(gaps);
        let applied = self.consensus().watch().borrow().applied;
        Ok(ClusterView {
            id: self.0.identity.cluster().to_string(),
            healthy: problems.is_empty(),
            answered_by: self.0.identity.name().to_owned(),
            // Without a majority a node goes on naming the last one it knew.
            leader: status.leader.filter(|_| quorum).map(|leader| sight.node_name(leader)),
            term: status.term,
            quorum,
            voters: status.voters.iter().map(|voter| sight.node_name(*voter)).collect(),
            may_lose: quorum.then(|| super::problems::margin(&nodes)).flatten(),
            touched_ms: status.touched_ms,
            level: state.level,
            applied,
            vms: state.vms.len() as u64,
            vms_running: state
                .vms
                .values()
                .filter_map(|vm| vm.phase.owner())
                // Without a majority this node knows of nobody but itself.
                .filter(|owner| !down.contains(&owner.node) && (quorum || owner.node == self.0.identity.node()))
                .count() as u64,
            nodes,
            problems,
            cannot_restart,
            failovers: sight.failovers(),
            unprotected: super::views::unprotected(state.vms.values(), pollux_agent::host_ms()),
        })
    }

    async fn create_token(&self, request: TokenRequest) -> Result<TokenView, ApiError> {
        pollux_state::spec::check_name("node", &request.node).map_err(|refusal| refused(&refusal))?;
        // A cluster that was founded a moment ago is about to know itself.
        if !self.has_begun(PROPOSE_MS_MAX).await {
            return Err(ApiError::new(ErrorCode::NoQuorum, "this node has no contact with its cluster yet")
                .todo("see `pollux cluster status` for the cause"));
        }
        let state = self.state().await;
        if request.witness && state.level < WITNESS_SINCE {
            return Err(ApiError::new(ErrorCode::UpgradeRequired, "some nodes run a version that knows no witnesses")
                .todo("upgrade all nodes to this version; see their versions with `pollux cluster status`"));
        }
        let addresses: Vec<_> = state.nodes.values().filter(|node| node.authority).map(|node| node.address).collect();
        if addresses.is_empty() {
            return Err(ApiError::new(ErrorCode::NoCaKey, "no node has the cluster's CA key, so no host can join"));
        }
        let identity = &self.0.identity;
        if request.ttl_s == 0 || request.ttl_s > TOKEN_TTL_S_MAX {
            let why =
                format!("the validity of a token must be between one second and {} days", TOKEN_TTL_S_MAX / 86_400);
            return Err(ApiError::invalid(why).todo("create the token shortly before the host joins"));
        }
        let expires = Duration::from_millis(self.0.wall.now()) + Duration::from_secs(request.ttl_s);
        let expires = SystemTime::UNIX_EPOCH + expires;
        let (cluster, ca) = (identity.cluster(), identity.ca_fingerprint());
        let token = Token::create(cluster, ca, &request.node, addresses, expires)
            .map_err(|error| ApiError::invalid(error.to_string()))?;
        let (secret_hash, expires) = (token.secret_hash(), token.expires_unix_s.saturating_mul(1000));
        let TokenRequest { node, witness, .. } = request;
        self.propose(Command::AddToken { secret_hash, node_name: node.clone(), expires, witness }).await?;
        Ok(TokenView { token: token.to_string(), node, expires, witness })
    }

    async fn nodes(&self) -> Result<Vec<NodeView>, ApiError> {
        let (state, health, status) = (self.applied(), self.health().await, self.consensus().status());
        let sight = Sight { state: &state, consensus: &status, health: health.as_ref() };
        let mut nodes: Vec<NodeView> = state.nodes.values().map(|node| sight.node(node)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(nodes)
    }

    async fn node(&self, name: &str) -> Result<NodeView, ApiError> {
        let (state, health, status) = (self.applied(), self.health().await, self.consensus().status());
        let sight = Sight { state: &state, consensus: &status, health: health.as_ref() };
        let node = node_named(&state, name)?;
        let mut view = sight.node(node);
        view.refused = forward::ask(&self.0, node.id, ask::Refused).await;
        Ok(view)
    }

    async fn vms(&self) -> Result<Vec<VmView>, ApiError> {
        let state = self.applied();
        let views = state.vms.values().map(|vm| self.vm_view(&state, vm));
        let mut views: Vec<VmView> = futures::future::join_all(views).await;
        views.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(views)
    }

    async fn vm(&self, name: &str) -> Result<VmView, ApiError> {
        self.named_vm(name).await
    }

    async fn create_vm(&self, request: CreateVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let new = Box::pin(self.check_new(&state, request)).await?;
        let waits_for = self.lacking(&new).await?;
        let created = Box::pin(self.make(new)).await?;
        Ok(VmView { waits_for, ..created })
    }

    async fn start_vm(&self, name: &str, request: StartVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let Vm { id: vm, spec, phase, home: at, .. } = vm_named(&state, name)?;
        let wanted = request.node.as_deref().map(|name| takes_vms(&state, name)).transpose()?;
        if wanted.is_some_and(|home| home != *at)
            && let Some(problem) = lost_host(&state, vm_named(&state, name)?, &down_in(self.health().await.as_ref()))
        {
            return Err(ApiError::new(ErrorCode::NodeDown, problem.what).about(problem.subjects).todo(problem.todo));
        }
        let vm_there = vm_named(&state, name)?;
        if wanted.is_none() && phase.owner().is_none() && vm_there.protection == Protection::None {
            let down = down_in(self.health().await.as_ref());
            if down.contains(at) {
                let home = state.name_of(*at).unwrap_or_default();
                let best =
                    Scheduler::new(&state, down).place(vm_there.into(), None).and_then(|node| state.name_of(node));
                let why = format!("VM {name} is to start on {home}, which is down");
                return Err(ApiError::new(ErrorCode::NodeDown, why).vm(name).node(home).todo(format!(
                    "start it on another node: `pollux vm start {name} --node {}`",
                    best.unwrap_or("NODE")
                )));
            }
        }
        let drained = state.nodes.get(at).is_some_and(|node| node.drain.is_some());
        let home = if wanted.is_none() && drained && phase.owner().is_none() {
            // Its own home is to be empty.
            Scheduler::new(&state, down_in(self.health().await.as_ref())).place(vm_named(&state, name)?.into(), None)
        } else {
            wanted
        };
        if matches!(phase, Phase::Stopped { .. }) {
            super::preflight::startable(&self.0, spec, home.unwrap_or(*at)).await?;
        }
        self.propose(Command::Vm(VmCommand::SetDesired { vm: *vm, desired: Desired::Running, home })).await?;
        self.named_vm(name).await
    }

    async fn stop_vm(&self, name: &str, request: StopVm) -> Result<VmView, ApiError> {
        let vm = vm_named(&*self.state().await, name)?.id;
        let desired = Desired::Stopped { force: request.force };
        self.propose(Command::Vm(VmCommand::SetDesired { vm, desired, home: None })).await?;
        self.named_vm(name).await
    }

    async fn migrate_vm(&self, name: &str, request: MigrateVm) -> Result<OperationView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        let MigrateVm { to, blackout_ms_max, bandwidth, allow_throttle: throttle, warm, storage, pool } = request;
        let (to, wish) = (host_named(&state, &to)?, storage::Wish { storage, pool });
        let along = self.checker(&state, &self.health().await).may_move(vm, to, &wish).await?;
        let wishes = MoveWishes { blackout_ms_max, bandwidth, throttle, warm };
        let command = Command::Vm(VmCommand::BeginMove { vm: vm.id, expect: vm.generation, to: to.id, wishes, along });
        let (id, _) = self.propose(command).await?;
        let state = self.applied();
        let operation = state.operations.get(&id).ok_or_else(|| {
            ApiError::unknown(format!("operation {id} was accepted, but is not known on this node yet"))
                .vm(name)
                .todo(format!("see its state with `pollux op show {id}`"))
        })?;
        Ok(self.operation_view(&state, operation).await)
    }

    async fn preflight_vm(&self, name: &str, request: Preflight) -> Result<PreflightView, ApiError> {
        let (state, health) = (self.state().await, self.health().await);
        let (vm, checker) = (vm_named(&state, name)?, self.checker(&state, &health));
        let owner = Some(vm.phase.owner().map_or(vm.home, |owner| owner.node));
        let Preflight { to, blackout_ms_max, bandwidth, allow_throttle: throttle, warm, storage, pool } = request;
        let wishes = MoveWishes { blackout_ms_max, bandwidth, throttle, warm };
        let wish = storage::Wish { storage, pool };
        let targets = match &to {
            Some(to) => {
                let to = host_named(&state, to)?;
                vec![checker.target(vm, to, &wish, Some(&wishes)).await]
            }
            None => {
                let others = state.hosts().filter(|node| Some(node.id) != owner);
                let looks = others.map(|node| checker.target(vm, node, &wish, None));
                let mut targets = futures::future::join_all(looks).await;
                targets.sort_by(|a, b| a.node.cmp(&b.node));
                targets
            }
        };
        let status = self.consensus().status();
        let sight = Sight { state: &state, consensus: &status, health: health.as_ref() };
        Ok(PreflightView { vm: vm.spec.name.clone(), from: owner.map(|node| sight.node_name(node)), targets })
    }

    async fn why_vm(&self, name: &str) -> Result<WhyView, ApiError> {
        let (state, health) = (self.state().await, self.health().await);
        let vm = vm_named(&state, name)?;
        let (nodes, held) = why::places(self.checker(&state, &health), vm).await;
        let last_move = match state.last_move_of(vm.id) {
            Some(operation) => Some(self.operation_view(&state, operation).await),
            None => None,
        };
        let status = self.consensus().status();
        let sight = Sight { state: &state, consensus: &status, health: None };
        let because = why::because(&state, vm).map(|event| sight.event(event));
        let mut lately: Vec<EventView> =
            why::events(&state, vm).rev().take(LATELY_MAX).map(|event| sight.event(event)).collect();
        lately.reverse();
        let down = down_in(health.as_ref());
        let room = self.room(&state, &down).await;
        let disks = vm.spec.disks.iter().filter_map(|disk| state.volumes.get(&disk.volume));
        let mut troubles: Vec<Problem> =
            disks.filter_map(|volume| storage::problem_of(&state, volume, &down, &room)).collect();
        match lost_host(&state, vm, &down).or_else(|| on_faulty_host(&state, vm, &down)) {
            Some(of_host) => troubles.push(of_host),
            None => troubles.extend(at_risk(&state, &[vm]).into_iter().chain(cannot_restart(&state, vm))),
        }
        if let Some(owner) = vm.phase.owner().filter(|_| !vm.spec.disks.is_empty()) {
            let said = forward::log(&self.0, owner.node, vm.id, 0).await;
            troubles.extend(said.and_then(|log| why::boots_nothing(&vm.spec.name, &log.bytes)));
        }
        Ok(WhyView { vm: self.vm_view(&state, vm).await, because, last_move, held, nodes, troubles, lately })
    }

    async fn take_back_vm(&self, name: &str, request: TakeBack) -> Result<VmView, ApiError> {
        let vm = vm_named(&*self.state().await, name)?.id;
        let expect = pollux_state::id::Generation(request.generation);
        self.propose(Command::Vm(VmCommand::TakeBack { vm, expect, operator: request.operator })).await?;
        self.named_vm(name).await
    }

    async fn protect_vm(&self, name: &str, request: ProtectVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?.id;
        let second_node = request.second_node.as_deref().map(|name| host_named(&state, name).map(|node| node.id));
        let second_node = second_node.transpose()?;
        let protection = care::protection(request.protection);
        let ProtectVm { max_latency_ms, max_held_back_percent, .. } = request;
        let terms = Terms { max_latency_ms, max_held_back_percent, second_node };
        self.propose(VmCommand::Protect { vm, protection, terms }.into()).await?;
        if protection != Protection::Lockstep {
            self.until_alone(vm).await;
        }
        self.named_vm(name).await
    }

    async fn protection(&self, name: &str) -> Result<LockstepPreflight, ApiError> {
        self.could_protect(name).await
    }

    async fn fail_over_vm(&self, name: &str, request: FailOverVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        let owner = in_lockstep(vm)?;
        let offers = request.hard || fault_points::once(Place::Offer);
        if let Some(second) = vm.rights().1.filter(|second| !offers && state.changes_places(vm, second.node)) {
            // Not as a move that a user asks for: the secondary may take the VM whatever its placement says.
            let MigrateVm { blackout_ms_max, bandwidth, allow_throttle: throttle, warm, .. } = MigrateVm::to("");
            let (wishes, along) = (MoveWishes { blackout_ms_max, bandwidth, throttle, warm }, Vec::new());
            let swap = VmCommand::BeginMove { vm: vm.id, expect: vm.generation, to: second.node, wishes, along };
            self.propose(swap.into()).await?;
            return self.named_vm(name).await;
        }
        forward::order(&self.0, owner.node, ask::FailOver(vm.id, request.hard), "hand the VM over")
            .await
            .map_err(|error| error.vm(name))?;
        self.named_vm(name).await
    }

    async fn replace_secondary(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        in_lockstep(vm)?;
        self.begin_successor(&state, vm).await?;
        self.named_vm(name).await
    }

    async fn verify_vm(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        let owner = in_lockstep(vm)?;
        forward::order(&self.0, owner.node, ask::Compare(vm.id), "compare the copy of the VM")
            .await
            .map_err(|error| error.vm(name))?;
        self.named_vm(name).await
    }

    async fn release_vm(&self, name: &str, request: ReleaseVm) -> Result<VmView, ApiError> {
        self.release(name, request).await
    }

    async fn remove_node(&self, name: &str, request: RemoveNode) -> Result<RemovedView, ApiError> {
        self.remove(name, request).await
    }

    async fn operations(&self) -> Result<Vec<OperationView>, ApiError> {
        let state = self.applied();
        let views = state.operations.values().map(|operation| self.operation_view(&state, operation));
        let mut views: Vec<OperationView> = futures::future::join_all(views).await;
        views.sort_by(|a, b| b.started.cmp(&a.started).then_with(|| a.id.cmp(&b.id)));
        Ok(views)
    }

    async fn operation(&self, id: &str) -> Result<OperationView, ApiError> {
        let state = self.applied();
        let operation = operation_named(&state, id)?;
        Ok(self.operation_view(&state, operation).await)
    }

    async fn cancel_operation(&self, id: &str) -> Result<OperationView, ApiError> {
        let state = self.state().await;
        let operation = operation_named(&state, id)?;
        if matches!(operation.kind, pollux_state::operation::OperationKind::Drain { .. }) {
            pollux_http::caller::needs(pollux_api::UserRole::Admin, "end a drain")?;
        }
        let op = operation.id;
        self.propose(Command::Cancel { op }).await?;
        let state = self.applied();
        let operation = operation_named(&state, id)?;
        Ok(self.operation_view(&state, operation).await)
    }
}

/// The owner of a VM with a second node that could go on with it.
fn in_lockstep(vm: &Vm) -> Result<Owner, ApiError> {
    let name = &vm.spec.name;
    let owner = vm.phase.owner().filter(|_| vm.pair.as_ref().is_some_and(|pair| pair.protects));
    owner.ok_or_else(|| {
        ApiError::new(ErrorCode::VmUnprotected, format!("VM {name} has no second node that could take over"))
            .vm(name)
            .todo(format!("nothing was done; `pollux vm protect {name} lockstep` gives it a second node"))
    })
}

fn operation_named<'a>(state: &'a ClusterState, id: &str) -> Result<&'a Operation, ApiError> {
    let mut found = state.operations.values().filter(|operation| operation.id.to_string().starts_with(id));
    match (found.next(), found.next()) {
        (Some(operation), None) => Ok(operation),
        (Some(_), Some(_)) => Err(ApiError::invalid(format!("several operations begin with {id}"))
            .todo("give more digits of the id; see `pollux op list`")),
        (None, _) => Err(ApiError::new(ErrorCode::OperationNotFound, format!("there is no operation {id}"))
            .todo("see `pollux op list` for the running and recent operations")),
    }
}
