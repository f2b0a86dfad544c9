//! Proposals about pools and volumes.

use arbitrary::{Result, Unstructured};
use pollux_state::{
    Command, VolumeCommand,
    command::ReplicaDigestComparison,
    id::{Generation, Incarnation, NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
    operation::ReplicaCopyReport,
    volume::VolumeHoldPurpose,
};

use super::{FuzzedProposalLog, NODES, START_TIME, VMS, off_by, text};

const VOLUMES: u64 = 3;
const MIB: u64 = 1 << 20;

impl FuzzedProposalLog {
    /// Each of three nodes has a pool, and two of them a replica of the first volume.
    pub(super) fn with_disks(mut self) -> Self {
        for node in 1..=3 {
            self.propose(NodeId(node), START_TIME, Command::AddPool { name: "fast".into(), path: "/srv/fast".into() });
        }
        let pools = vec![PoolId(1), PoolId(2)];
        self.propose(NodeId(1), START_TIME, Command::CreateVolume { name: "volume-1".into(), size: MIB, pools });
        for node in 1..=2 {
            let made = VolumeCommand::ReplicaMade { volume: VolumeId(1), replica: ReplicaId(node) }.into();
            self.propose(NodeId(node), START_TIME, made);
        }
        self
    }

    pub(super) fn storage_command(&self, input: &mut Unstructured<'_>) -> Result<(NodeId, Command)> {
        let volume = VolumeId(input.int_in_range(1..=VOLUMES)?);
        let known = self.state.volumes.get(&volume);
        let expect = Generation(off_by(input, known.map_or(0, |volume| volume.generation.0))?);
        let version = off_by(input, known.map_or(1, |volume| volume.set_version))?;
        let replicas: Vec<ReplicaId> =
            known.map(|volume| volume.replicas.keys().copied().collect()).unwrap_or_default();
        let replica = match known.and_then(|volume| volume.migration) {
            Some(migration) if input.arbitrary()? => migration.to,
            _ if replicas.is_empty() => ReplicaId(9),
            _ => *input.choose(&replicas)?,
        };
        let op = known.and_then(|volume| volume.migration).map_or(OpId([9; 16]), |migration| migration.op);
        let node = NodeId(input.int_in_range(1..=NODES)?);
        let pool = PoolId(input.int_in_range(1..=NODES + 1)?);
        let vm = VmId(input.int_in_range(1..=VMS)?);
        let what = input.int_in_range(0..=17_u8)?;
        let by = match what {
            _ if input.ratio(1, 8)? => None,
            5 | 6 => known.and_then(|volume| self.state.node_of_replica(volume, replica)),
            9..=11 | 16 => known.and_then(|volume| self.state.writer(volume)).map(|writer| writer.node),
            15 => known.and_then(|volume| volume.hold).map(|held| held.owner.node),
            _ => None,
        };
        let by = by.unwrap_or(node);
        let current = self.state.nodes.get(&by).map_or(0, |node| node.incarnation.0);
        let incarnation = Incarnation(off_by(input, current)?);
        let command = match what {
            0 => Command::AddPool { name: text(input)?, path: format!("/{}", text(input)?) },
            1 => Command::RemovePool { pool },
            2 => {
                let mut pools = vec![pool];
                if input.arbitrary()? {
                    pools.push(PoolId(input.int_in_range(1..=NODES)?));
                }
                let size = if input.ratio(1, 8)? { input.arbitrary()? } else { MIB };
                Command::CreateVolume { name: format!("{volume}"), size, pools }
            }
            3 => VolumeCommand::DeleteVolume { volume, expect }.into(),
            4 => VolumeCommand::GrowVolume { volume, size: u64::from(input.arbitrary::<u8>()?) * MIB }.into(),
            5 => VolumeCommand::ReplicaMade { volume, replica }.into(),
            6 => VolumeCommand::ReplicaFailed { volume, replica, reason: text(input)? }.into(),
            7 => VolumeCommand::AddReplica { volume, pool, version }.into(),
            8 => VolumeCommand::RemoveReplica { volume, replica, version }.into(),
            9 => VolumeCommand::LeaveSet { volume, replica, generation: expect, version, why: text(input)? }.into(),
            10 | 11 => VolumeCommand::JoinSet { volume, replica, generation: expect, version }.into(),
            12 => VolumeCommand::AttachVolume { vm, volume, expect, boot: input.arbitrary()? }.into(),
            13 => VolumeCommand::DetachVolume { vm, volume, expect }.into(),
            14 => {
                use VolumeHoldPurpose::{Copy, Export, Import, Verify};
                let purpose = *input.choose(&[Import, Export, Copy, Verify])?;
                VolumeCommand::HoldVolume { volume, expect, incarnation, purpose }.into()
            }
            15 => VolumeCommand::ReleaseHold { volume, expect, done: input.arbitrary()? }.into(),
            16 => {
                let equal = input.ratio(3, 4)?;
                let comparison = if equal {
                    ReplicaDigestComparison::Equal(ReplicaCopyReport::default())
                } else {
                    ReplicaDigestComparison::Different(text(input)?)
                };
                VolumeCommand::RecordComparison { volume, op, generation: expect, version, comparison }.into()
            }
            _ => match input.int_in_range(0..=2_u8)? {
                0 => {
                    let retention_ms = input.arbitrary()?;
                    let bandwidth = input.arbitrary()?;
                    VolumeCommand::BeginStorageMigration {
                        volume,
                        from: replica,
                        pool,
                        retention_ms,
                        version,
                        bandwidth,
                    }
                    .into()
                }
                1 => Command::Cancel { op },
                _ => VolumeCommand::EndStorageMigration { volume, op, version }.into(),
            },
        };
        Ok((by, command))
    }
}
