//! Arbitrary proposals from any node in any order. Every transition and state must be valid, and snapshots must
//! round-trip. Unlike `log_entries`, which fuzzes the encoding, this generates commands that mostly fit the current
//! state.

mod disks;

use std::net::SocketAddr;

use arbitrary::{Result, Unstructured};
use pollux_state::{
    ClusterState, Command, Proposal, VmCommand,
    id::{ClusterId, Generation, Incarnation, MacAddr, NodeId, OpId, VmId, VolumeId},
    invariant,
    limits::NIC_MTU_DEFAULT,
    node::HostCapabilities,
    operation::{MigrationOptions, MigrationReport, OperationKind, VolumeMigratingWithVm},
    vm::{AttachedDisk, DesiredVmState, HotpluggableDevice, Nic, VmSpec, VmStopCause},
};
use pollux_wire::{
    cbor_record::{decode, encode},
    limits::EncodedSizeLimit,
};

const NODES: u64 = 4;
const VMS: u64 = 4;
const START_TIME: u64 = 1_800_000_000_000;
/// Entries of one log: each costs a copy of the state.
const ENTRIES_MAX: usize = 64;
/// Entries between two snapshots.
const SNAPSHOT_EVERY: u64 = 16;

#[derive(Default)]
struct FuzzedProposalLog {
    state: ClusterState,
    index: u64,
    past: Vec<Proposal>,
}

impl FuzzedProposalLog {
    fn apply(&mut self, proposal: Proposal) {
        self.index += 1;
        let before = self.state.clone();
        let applied = self.state.apply(self.index, &proposal);
        let step = invariant::check(&before, &self.state, &proposal, &applied.outcome);
        step.unwrap_or_else(|violation| panic!("{proposal:?}: {violation}"));
        self.state.check().unwrap_or_else(|violation| panic!("{proposal:?}: {violation}"));
        if self.index.is_multiple_of(SNAPSHOT_EVERY) {
            let bytes = encode(&self.state, EncodedSizeLimit::State).expect("a state fits");
            assert_eq!(decode::<ClusterState>(&bytes, EncodedSizeLimit::State).as_ref(), Ok(&self.state));
        }
        self.past.push(proposal);
    }

    fn propose(&mut self, proposer: NodeId, at: u64, command: Command) {
        let id = OpId(u128::from(self.index).to_be_bytes());
        self.apply(Proposal { user: None, scope: None, automatic_reason: None, id, proposer, at, command });
    }

    /// Three nodes in their first incarnations, and a volume.
    fn bootstrap() -> Self {
        let mut log = Self::default();
        let first = NodeId(1);
        let found =
            Command::Bootstrap { cluster: ClusterId([7; 16]), name: "n1".into(), address: address(1), key: [1; 32] };
        log.propose(first, START_TIME, found);
        for node in 2..=3 {
            let secret_hash = [node; 32];
            let name = format!("n{node}");
            let token =
                Command::AddToken { secret_hash, node_name: name.clone(), expires: START_TIME + 1_000, witness: false };
            log.propose(first, START_TIME, token);
            let address = address(node.into());
            let key = [node; 32];
            log.propose(first, START_TIME, Command::Join { secret_hash, name, address, key });
        }
        for node in 1..=3 {
            let previous_incarnation = Incarnation(0);
            let address = address(node);
            let info = HostCapabilities::default();
            log.propose(
                NodeId(node),
                START_TIME,
                Command::StartIncarnation { previous_incarnation, address, capabilities: info },
            );
        }
        log.with_disks()
    }

    /// Applies one more proposal. Most are valid; some are stale, premature, duplicated or from an unknown node.
    fn propose_next(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        if input.ratio(1, 16)? && !self.past.is_empty() {
            let again = input.choose(&self.past)?.clone();
            self.apply(again);
            return Ok(());
        }
        if input.ratio(2, 5)? {
            let (by, command) = self.storage_command(input)?;
            self.propose(by, START_TIME, command);
            return Ok(());
        }
        let vm = VmId(input.int_in_range(1..=VMS)?);
        let known = self.state.vms.get(&vm);
        let (generation, migration) = known.map_or((0, None), |vm| (vm.generation.0, vm.phase.migration()));
        let expect = Generation(off_by(input, generation)?);
        let node = NodeId(input.int_in_range(1..=NODES)?);
        let operations: Vec<OpId> = self.state.operations.keys().copied().collect();
        let op = match migration {
            Some((op, ..)) if !input.ratio(1, 8)? => op,
            _ if operations.is_empty() => OpId([9; 16]),
            _ => *input.choose(&operations)?,
        };
        let (from, to) = self.state.operations.get(&op).map_or((node, node), |operation| match operation.kind {
            OperationKind::Migrate { from, to, .. } => (from, to),
            OperationKind::MigrateVolume { .. }
            | OperationKind::Drain { .. }
            | OperationKind::Rebuild { .. }
            | OperationKind::Balance => (node, node),
        });
        let home = known.map_or(node, |vm| vm.home);
        let owner = known.and_then(|vm| vm.phase.owner()).map_or(home, |owner| owner.node);
        let what = input.int_in_range(0..=21_u8)?;
        let by = match what {
            _ if input.ratio(1, 8)? => node,
            0 => home,
            1 | 20 | 21 => owner,
            2 => from,
            3..=8 => to,
            _ => node,
        };
        let incarnation_of = |of: NodeId| self.state.nodes.get(&of).map_or(0, |node| node.incarnation.0);
        let incarnation = Incarnation(off_by(input, incarnation_of(by))?);
        let command = match what {
            0 => VmCommand::Claim { vm, expect, incarnation }.into(),
            1 => VmCommand::Release { vm, expect, incarnation, cause: cause(input)? }.into(),
            2 => VmCommand::AbortMigration { vm, op, expect, reason: text(input)? }.into(),
            3 | 4 => VmCommand::Switchover { vm, op, expect, incarnation }.into(),
            5 | 6 => VmCommand::CompleteMigration { vm, op, expect, report: MigrationReport::default() }.into(),
            7 => VmCommand::HandBack { vm, op, expect, reason: text(input)? }.into(),
            8 => Command::RecordDowntime { op, network_downtime_ms: input.arbitrary()? },
            9 => VmCommand::TakeBack { vm, expect, operator: text(input)? }.into(),
            10 => VmCommand::ReleaseFromLostHost { vm, expect, operator: text(input)? }.into(),
            11 | 12 => {
                let options = migration_options(input)?;
                let migrating_volumes = self.pick_volumes(input, vm, node)?;
                VmCommand::BeginMigration { vm, expect, to: node, options, migrating_volumes }.into()
            }
            13 => {
                VmCommand::SetDesired { vm, desired: desired(input)?, home: input.ratio(1, 4)?.then_some(node) }.into()
            }
            14 => VmCommand::DeleteVm { vm }.into(),
            15 => Command::Cancel { op },
            16 => Command::StartIncarnation {
                previous_incarnation: incarnation,
                address: address(by.0),
                capabilities: host_info(input)?,
            },
            17 => Command::CreateVm { spec: spec(input, vm)?, home: node, desired: desired(input)? },
            18 => {
                let expected_incarnation = Incarnation(off_by(input, incarnation_of(node))?);
                let new_home = NodeId(input.int_in_range(1..=NODES)?);
                Command::RemoveNode { node, expected_incarnation, new_home, lost: input.arbitrary()? }
            }
            20 => VmCommand::Plug { vm, expect, incarnation, device: device(input)? }.into(),
            21 => VmCommand::Unplug { vm, expect, incarnation, device: device(input)? }.into(),
            _ => self.membership_command(input)?,
        };
        let at = START_TIME.saturating_add(input.arbitrary::<u32>()?.into());
        self.propose(by, at, command);
        Ok(())
    }

    /// Some of a VM's volumes, to pools of the node or of any.
    fn pick_volumes(&self, input: &mut Unstructured<'_>, vm: VmId, to: NodeId) -> Result<Vec<VolumeMigratingWithVm>> {
        let mut along = Vec::new();
        for volume in self.state.volumes.values().filter(|volume| volume.attached_vm == Some(vm)) {
            let pools = self.state.pools.values().filter(|pool| pool.is_on(to)).map(|pool| pool.id);
            let pools: Vec<_> = pools.collect();
            let replicas: Vec<_> = volume.replicas.keys().copied().collect();
            if pools.is_empty() || input.ratio(1, 3)? {
                continue;
            }
            let pool = *input.choose(&pools)?;
            let from = *input.choose(&replicas)?;
            along.push(VolumeMigratingWithVm {
                volume: volume.id,
                from,
                pool,
                version: off_by(input, volume.set_version)?,
            });
        }
        Ok(along)
    }

    /// A command that changes cluster membership.
    fn membership_command(&self, input: &mut Unstructured<'_>) -> Result<Command> {
        let who = input.int_in_range(1..=6_u8)?;
        let secret_hash = [who; 32];
        let key = [who; 32];
        let address = address(who.into());
        let name = if input.ratio(1, 8)? { text(input)? } else { format!("n{who}") };
        Ok(match input.int_in_range(0..=4_u8)? {
            0 => Command::Bootstrap { cluster: ClusterId([who; 16]), name, address, key },
            1 | 2 => {
                let expires = START_TIME.saturating_add(input.arbitrary::<u32>()?.into());
                Command::AddToken { secret_hash, node_name: name, expires, witness: expires.is_multiple_of(4) }
            }
            _ => Command::Join { secret_hash, name, address, key },
        })
    }
}

fn address(node: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node.to_le_bytes()[0]], 7700))
}

fn off_by(input: &mut Unstructured<'_>, right: u64) -> Result<u64> {
    Ok(match input.int_in_range(0..=15_u8)? {
        0 => right.saturating_sub(1),
        1 => right + 1,
        2 => input.arbitrary()?,
        _ => right,
    })
}

fn text(input: &mut Unstructured<'_>) -> Result<String> {
    Ok(input.arbitrary::<&str>()?.to_owned())
}

fn cause(input: &mut Unstructured<'_>) -> Result<VmStopCause> {
    Ok(match input.int_in_range(0..=6_u8)? {
        0 => VmStopCause::NeverStarted,
        1 => VmStopCause::GuestPowerOff,
        2 => VmStopCause::Operator,
        3 => VmStopCause::DaemonEnded,
        4 => VmStopCause::QemuEnded(text(input)?),
        5 => VmStopCause::StartFailed(text(input)?),
        _ => VmStopCause::HostLost(text(input)?),
    })
}

fn desired(input: &mut Unstructured<'_>) -> Result<DesiredVmState> {
    Ok(match input.int_in_range(0..=3_u8)? {
        0 => DesiredVmState::Stopped { force: false },
        1 => DesiredVmState::Stopped { force: true },
        _ => DesiredVmState::Running,
    })
}

fn migration_options(input: &mut Unstructured<'_>) -> Result<MigrationOptions> {
    let blackout_ms_max = if input.ratio(1, 8)? { input.arbitrary()? } else { 300 };
    let bandwidth = if input.ratio(1, 8)? { Some(input.arbitrary()?) } else { None };
    Ok(MigrationOptions {
        blackout_ms_max,
        bandwidth,
        may_throttle: input.arbitrary()?,
        pause_throughout: input.arbitrary()?,
    })
}

fn host_info(input: &mut Unstructured<'_>) -> Result<HostCapabilities> {
    let mut info = HostCapabilities { memory_mib: input.arbitrary()?, ..HostCapabilities::default() };
    if input.ratio(1, 4)? {
        info.version = text(input)?;
        info.bridges.push(text(input)?);
        info.extra.insert(text(input)?, text(input)?);
    }
    Ok(info)
}

fn device(input: &mut Unstructured<'_>) -> Result<HotpluggableDevice> {
    if input.arbitrary()? {
        return Ok(HotpluggableDevice::Disk(VolumeId(input.int_in_range(1..=3)?)));
    }
    let mac = MacAddr([0x52, 0x54, 0, 0, 0, input.int_in_range(0..=7)?]);
    Ok(HotpluggableDevice::Nic(Nic::new(mac, "br0".into(), NIC_MTU_DEFAULT)))
}

fn spec(input: &mut Unstructured<'_>, vm: VmId) -> Result<VmSpec> {
    let mut spec = VmSpec {
        name: format!("vm-{}", vm.0),
        memory_mib: 256,
        vcpus: 1,
        kernel: "/boot/vmlinuz".into(),
        machine: "pc-q35-7.2".into(),
        cpu: "qemu64".into(),
        autostart: input.arbitrary()?,
        guest_agent: input.arbitrary()?,
        ..VmSpec::default()
    };
    for _ in 0..input.int_in_range(0..=2)? {
        let mac = MacAddr([0x52, 0x54, 0, 0, 0, input.int_in_range(0..=7)?]);
        spec.nics.push(Nic::new(mac, "br0".into(), NIC_MTU_DEFAULT));
    }
    if input.ratio(1, 2)? {
        spec.disks.push(AttachedDisk::data(VolumeId(input.int_in_range(1..=3)?)));
    }
    match input.int_in_range(0..=15_u8)? {
        0 => spec.name = text(input)?,
        1 => spec.kernel = text(input)?,
        2 => spec.append = text(input)?,
        3 => spec.machine = text(input)?,
        4 => spec.cpu = text(input)?,
        5 => spec.memory_mib = input.arbitrary()?,
        6 => spec.vcpus = input.arbitrary()?,
        7 => spec.nics.push(Nic::new(MacAddr(input.arbitrary()?), text(input)?, input.arbitrary()?)),
        _ => {}
    }
    Ok(if input.arbitrary()? { spec.with_ports() } else { spec })
}

pub(crate) fn run(bytes: &[u8]) {
    let mut input = Unstructured::new(bytes);
    // Also cover a cluster that is not bootstrapped.
    let bootstrapped = input.ratio(15, 16).unwrap_or(true);
    let mut log = if bootstrapped { FuzzedProposalLog::bootstrap() } else { FuzzedProposalLog::default() };
    for _ in 0..ENTRIES_MAX {
        if input.is_empty() || log.propose_next(&mut input).is_err() {
            break;
        }
    }
}
