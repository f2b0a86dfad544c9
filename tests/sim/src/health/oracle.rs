//! Judges the rehearsal, its remedies and the refusals by what really becomes of the VMs when a host is lost.

use std::collections::BTreeSet;

use pollux_state::{
    ClusterState, Command, VmCommand, VolumeCommand,
    ha_settings::HaRestartOverrides,
    id::{NodeId, VmId},
    placement::{Circumstances, HostFacts, Obstacle, Rehearsal, Remedy, VmScheduler, by_priority},
    vm::{DesiredVmState, Protection, Vm},
};

use super::{
    HealthFaultKind, HealthMilestone, HealthNegativeControl,
    model::{FIRST, HOST_MIB, HealthWorld, NOW},
};

fn is_protected(vm: &Vm) -> bool {
    vm.protection != Protection::None && vm.desired == DesiredVmState::Running
}

impl HealthWorld {
    /// Loses each host if the cluster says that it is healthy, and otherwise tries a remedy.
    pub(super) fn check_health(&mut self) -> Result<(), String> {
        self.state.check().map_err(|violation| format!("the state machine: {violation}"))?;
        self.check_memory()?;
        let obstacles = self.obstacles();
        let is_healthy = if self.has_defect(HealthNegativeControl::FlagsOnly) {
            !self.state.vms.values().any(|vm| self.state.is_unprotected(vm))
        } else {
            obstacles.is_empty()
        };
        if !is_healthy {
            self.outcome.milestones.reach(HealthMilestone::Unhealthy);
            return self.try_a_remedy(&obstacles);
        }

        for node in Vec::from_iter(self.state.nodes.keys().copied()) {
            self.outcome.faults.count(HealthFaultKind::HostLost, []);
            if let Some(vm) = self.victims_of_losing(node).first() {
                return Err(format!("the cluster was healthy, but {vm} did not survive the loss of {node}"));
            }
        }
        Ok(())
    }

    /// Checks that a cluster in which every protected VM could survive `before` has still no victims. Broken pools,
    /// drains and pauses are left aside, because they end.
    pub(super) fn check_nothing_exposed_since(&mut self, before: &ClusterState) -> Result<(), String> {
        let after = self.state.clone();
        let broken_pools = std::mem::take(&mut self.broken_pools);
        let [had, has] = [before, &after].map(|state| {
            self.state = state.clone();
            self.end_maintenance();
            let nodes = Vec::from_iter(self.state.nodes.keys().copied());
            // A VM that could not survive while it was stopped has no new problem when it starts.
            let is_possible = |vm: &Vm| self.state.check_protection(&vm.spec, vm.protection).is_ok();
            let mut victims = Vec::from_iter(self.state.vms.values().filter(|vm| !is_possible(vm)).map(|vm| vm.id));
            victims.extend(nodes.into_iter().flat_map(|node| self.victims_of_losing(node)));
            victims
        });
        self.state = after;
        self.broken_pools = broken_pools;
        match has.first() {
            Some(vm) if had.is_empty() => Err(format!("a command that was not refused has exposed {vm}")),
            Some(_) | None => Ok(()),
        }
    }

    fn end_maintenance(&mut self) {
        for node in Vec::from_iter(self.state.nodes.values().filter(|node| node.drain.is_some()).map(|node| node.id)) {
            self.append(node, Command::DrainNode { node, drain: None });
        }
        self.append(NodeId(1), Command::SetHaOverrides { overrides: HaRestartOverrides::default() });
        self.settle();
    }

    /// The findings of the rehearsal, each with the lost host and the VM.
    fn obstacles(&self) -> Vec<(NodeId, VmId, Obstacle)> {
        let asks_hosts = !self.has_defect(HealthNegativeControl::NoHostFacts);
        let hosts = if asks_hosts { self.facts(&self.state) } else { HostFacts::default() };
        let voters = self.state.nodes.keys().copied().collect();
        let rehearsal = Rehearsal::play(&self.state, &Circumstances { now: NOW, down: BTreeSet::new(), voters, hosts });
        let plans = rehearsal.nodes.into_iter();
        plans.flat_map(|(node, plan)| plan.stays_down.into_iter().map(move |(vm, why)| (node, vm, why))).collect()
    }

    fn try_a_remedy(&mut self, obstacles: &[(NodeId, VmId, Obstacle)]) -> Result<(), String> {
        // The volumes of a VM that waits for its start are copied only after it.
        let mut of_running = obstacles.iter().filter(|(_, vm, _)| self.state.vms[vm].phase.owner().is_some());
        let with_remedy = of_running.find_map(|found| Some((found, found.2.remedy(&self.state)?)));
        // Sometimes the operator ignores it, so that problems pile up.
        let Some((found, remedy)) = with_remedy.filter(|_| self.rng.chance(500)) else { return Ok(()) };
        let command = match remedy {
            Remedy::Undrain(node) => Command::DrainNode { node, drain: None },
            Remedy::ResumeHealing => Command::SetHaOverrides { overrides: HaRestartOverrides::default() },
            Remedy::SetReplicas { volume, .. } => {
                let volume = &self.state.volumes[&volume];
                let holder = self.state.node_of_replica(volume, volume.authoritative_replica);
                let mut pools = self.state.pools.values().filter(|pool| !self.broken_pools.contains(&pool.id));
                let Some(pool) = pools.find(|pool| pool.node != holder) else { return Ok(()) };
                VolumeCommand::SetReplicaCount {
                    volume: volume.id,
                    pools: [pool.id].into(),
                    version: volume.set_version,
                }
                .into()
            }
        };

        let is_accepted = self.append(NodeId(1), command);
        self.settle();
        if !is_accepted || self.obstacles().contains(found) {
            return Err(format!("the remedy {remedy:?} did not help with {found:?}"));
        }
        self.outcome.milestones.reach(HealthMilestone::Remedied);
        Ok(())
    }

    /// No host runs guests with more memory than it has.
    fn check_memory(&self) -> Result<(), String> {
        for node in self.state.nodes.keys() {
            let guests = self.state.vms.values().filter(|vm| vm.phase.owner().is_some());
            let here = guests.filter(|vm| vm.location() == *node || vm.has_copy_on(*node));
            if here.map(|vm| vm.spec.memory_mib).sum::<u64>() > HOST_MIB {
                return Err(format!("the guests of {node} have more memory than it has"));
            }
        }
        Ok(())
    }

    /// The protected VMs that work now, and would not after the loss of `lost`. The cluster stays as it is.
    fn victims_of_losing(&mut self, lost: NodeId) -> Vec<VmId> {
        let before = self.state.clone();
        let working = Vec::from_iter(before.vms.values().filter(|vm| is_protected(vm) && self.is_working(vm, None)));
        for vm in by_priority(before.vms.values().filter(|vm| is_protected(vm) && vm.location() == lost)) {
            self.recover(vm, lost);
        }

        let victims = working.iter().map(|vm| vm.id).filter(|vm| !self.is_working(&self.state.vms[vm], Some(lost)));
        let victims = victims.collect();
        self.state = before;
        victims
    }

    /// Does for a VM of a lost host what its secondary, or the leader and its new host, would do.
    fn recover(&mut self, vm: &Vm, lost: NodeId) {
        let &Vm { id, generation: expect, .. } = vm;
        if let Some(pair) = vm.pair.as_ref().filter(|pair| pair.is_protecting) {
            let take_over =
                VmCommand::TakeOver { vm: id, op: pair.op, expect, incarnation: FIRST, reason: "lost".into() };
            if self.append(pair.secondary.node, take_over) {
                self.outcome.milestones.reach(HealthMilestone::TakenOver);
            }
            return;
        }

        let down = BTreeSet::from([lost]);
        let ranked = VmScheduler::new(&self.state, down.clone()).ranked(vm.into(), Some(lost));
        let target = ranked.into_iter().find(|node| self.has_bridges(*node, &vm.spec));
        let Some(to) = target.filter(|_| self.state.healing_suspension(&down, NOW).is_none()) else { return };
        if self.append(to, VmCommand::RestartElsewhere { vm: id, expect, to, term: 0, delays: Default::default() }) {
            let expect = self.state.vms[&id].generation;
            self.append(to, VmCommand::Claim { vm: id, expect, incarnation: FIRST });
            self.outcome.milestones.reach(HealthMilestone::Restarted);
        }
    }

    /// True if the VM runs on a host that has its bridges, and has a working copy of each disk.
    fn is_working(&self, vm: &Vm, lost: Option<NodeId>) -> bool {
        let has_host =
            vm.phase.owner().is_some_and(|owner| Some(owner.node) != lost && self.has_bridges(owner.node, &vm.spec));
        has_host
            && self.state.volumes_of(&vm.spec).all(|volume| {
                let mut copies = volume.in_sync.iter().filter(|replica| self.works(volume, **replica));
                copies.any(|replica| self.state.node_of_replica(volume, *replica) != lost)
            })
    }
}
