//! Random proposals about images, tags and sessions.

use super::*;
use crate::{
    ImageCommand,
    annotations::AnnotationChange,
    single_sign_on::GroupRole,
    tests::access::{identity, provider, scope},
};

impl StateMachineProptestDriver {
    pub(super) fn team_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let volumes = &self.state.volumes;
        let pick = usize::from(action.variant);
        let chosen = volumes.values().nth(pick % volumes.len().max(1));
        let (volume, expect) = chosen.map_or((DATA, Generation(0)), |volume| (volume.id, volume.generation));
        let image = volumes.values().find(|volume| volume.image.is_some());
        let (of, size) = image.map_or((volume, GIB), |image| (image.id, image.size));
        let name = format!("image{}", action.vm);
        let cookie = [action.variant % 4; 32];
        let expires = NOON + 200;
        let add_image = |volumes, vm| {
            ImageCommand::AddImage { name: name.clone(), volumes, vm, annotations: Default::default(), uefi: None }
                .into()
        };
        let own = format!("clone{}", action.variant % 8);
        let pools = vec![PoolId(action.node)];
        let command = match action.kind - TEAMS_START {
            0 => add_image(vec![AttachedDisk::data(volume)], None),
            1 => add_image(self.state.vms.get(&WEB).map(|vm| vm.spec.disks.clone()).unwrap_or_default(), Some(WEB)),
            2 if action.one_in(4) => ImageCommand::DeleteImage { name }.into(),
            2 | 3 => ImageCommand::CloneImage { of, name: own, size, pools }.into(),
            4 => Command::CreateVolume { name: own, size, pools },
            5 => ImageCommand::CacheImage { of, volume, expect }.into(),
            6 => return self.step_towards_cached_image(of, size, action),
            7 => ImageCommand::UncacheImage { replica: self.state.images.cached.keys().next().copied().unwrap_or(R1) }
                .into(),
            8 => {
                let change = AnnotationChange {
                    add_tags: [["shop", "eu", "No tag"][pick % 3].into()].into(),
                    ..Default::default()
                };
                VolumeCommand::AnnotateVolume { volume, change }.into()
            }
            9 => AccessCommand::BeginSession { cookie, key: [action.variant % 8; 32], expires }.into(),
            10 => AccessCommand::BeginProviderSession {
                cookie,
                identity: identity(&name, action.variant).into(),
                expires,
            }
            .into(),
            11 => AccessCommand::EndSession { cookie }.into(),
            12 if action.one_in(4) => AccessCommand::MoveClientSecret { secret: crate::backup::SecretsId(8) }.into(),
            12 => AccessCommand::SetProvider { provider: (!action.one_in(8)).then(|| provider().into()) }.into(),
            13 if action.one_in(3) => {
                let vm_limits = crate::vm_limits::VmLimits { iops: Some(500), ..Default::default() };
                let quota = crate::quota::Quota { vcpus: Some(4), vm_limits, ..Default::default() };
                AccessCommand::SetQuota { tag: "shop".into(), quota: Some(quota.into()) }.into()
            }
            13 if action.one_in(2) => AccessCommand::RemoveGroupRole { group: "staff".into() }.into(),
            _ => {
                let group =
                    GroupRole { group: "staff".into(), role: AccessRole::Operator, scope: scope(&["shop"], &[]) };
                AccessCommand::SetGroupRole { group: group.into() }.into()
            }
        };
        (NodeId(action.proposer.unwrap_or(action.node)), command)
    }

    /// Caching needs a created copy of the right size, which chance alone does not produce.
    fn step_towards_cached_image(&self, of: VolumeId, size: u64, action: &RandomProposal) -> (NodeId, Command) {
        let mut volumes = self.state.volumes.values();
        let Some(copy) = volumes.find(|volume| volume.name == "copy" && volume.image.is_none()) else {
            let pools = self.state.pools.keys().take(1).copied().collect();
            return (NodeId(action.node), Command::CreateVolume { name: "copy".into(), size, pools });
        };
        match copy.pending_replicas().next() {
            Some((replica, _)) => (
                self.state.node_of_replica(copy, replica).unwrap_or(N1),
                VolumeCommand::ReplicaMade { volume: copy.id, replica }.into(),
            ),
            None => (N1, ImageCommand::CacheImage { of, volume: copy.id, expect: copy.generation }.into()),
        }
    }
}
