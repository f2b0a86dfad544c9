//! Users who are limited to a tag, and the harm that they must not do to others.

use alloc::{format, string::ToString, vec, vec::Vec};

use super::{access::scope, *};
use crate::{
    AccessCommand,
    access::AccessRole,
    annotations::AnnotationChange,
    limits::{OPERATIONS_MAX, TEAM_OPERATIONS_MAX},
};

/// A cluster with the volume `data`, and the operators `shop`, `hr` and `lab`, each limited to the tag of that name.
fn with_teams() -> ClusterStateFixture {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    for (name, key) in ["shop", "hr", "lab"].into_iter().zip(1..) {
        let scope = Some(scope(&[name], &["br0", "br0,vlan=20-29"]).into());
        cluster.accept(
            N1,
            AccessCommand::AddUser { name: name.into(), role: AccessRole::Operator, key: [key; 32], scope },
        );
    }
    cluster
}

impl ClusterStateFixture {
    fn propose_as(&mut self, user: &str, command: impl Into<Command>) -> Result<(), Refusal> {
        let proposal = Proposal { user: Some(user.into()), ..self.proposal(N1, command) };
        self.apply(&proposal).outcome.into_result().map(drop)
    }

    fn tag_volume(&mut self, volume: VolumeId, tags: &[&str]) {
        let tags = Some(tags.iter().map(ToString::to_string).collect());
        self.accept(
            N1,
            VolumeCommand::AnnotateVolume { volume, change: AnnotationChange { tags, ..Default::default() } },
        );
    }
}

#[test]
fn teams_leave_operations_to_each_other_and_to_the_cluster() {
    let mut cluster = with_teams();
    let begin_move = |cluster: &mut ClusterStateFixture, team: &str| {
        let volume = cluster.add_volume(&format!("v{}", cluster.state.last_volume.0), &[P1]);
        cluster.tag_volume(volume, &[team]);
        let volume = &cluster.state.volumes[&volume];
        let from = *volume.replicas.keys().next().unwrap();
        let (volume, version) = (volume.id, volume.version);
        VolumeCommand::BeginVolumeMove { volume, from, pool: P3, keep_ms: 600_000, version, bandwidth: None }
    };
    let mut moves_of = |team: &str| {
        let mut accepted = |_: &_| {
            let command = begin_move(&mut cluster, team);
            cluster.propose_as(team, command).is_ok()
        };
        (0..=OPERATIONS_MAX).take_while(&mut accepted).count()
    };
    assert_eq!(["shop", "hr", "lab"].map(&mut moves_of), [TEAM_OPERATIONS_MAX, TEAM_OPERATIONS_MAX, 0]);

    let by_admin = begin_move(&mut cluster, "lab");
    cluster.accept(N1, by_admin);
}
