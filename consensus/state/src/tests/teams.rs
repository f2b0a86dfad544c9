//! Users who are limited to a tag, and the harm that they must not do to others.

use alloc::{format, string::ToString, vec, vec::Vec};

use super::{
    access::{identity, provider, scope},
    *,
};
use crate::{
    AccessCommand,
    access::AccessRole,
    annotations::AnnotationChange,
    feature_level::TEAM_SAFEGUARDS_SINCE,
    limits::{OPERATIONS_MAX, TEAM_OPERATIONS_MAX},
    single_sign_on::GroupRole,
    vm_limits::VmLimits,
};

/// A cluster with the volume `data`, and the operators `shop`, `hr` and `lab`, each limited to the tag of that name.
pub(super) fn with_teams() -> ClusterStateFixture {
    with_teams_at(LEVEL)
}

fn with_teams_at(level: u32) -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.restart_all_at(level);
    for (name, key) in ["shop", "hr", "lab"].into_iter().zip(1..) {
        let scope = Some(scope(&[name], &["lan0,vlan=20-29"]).into());
        cluster.accept(
            N1,
            AccessCommand::AddUser { name: name.into(), role: AccessRole::Operator, key: [key; 32], scope },
        );
    }
    cluster
}

impl ClusterStateFixture {
    pub(super) fn propose_as(&mut self, user: &str, command: impl Into<Command>) -> Result<(), Refusal> {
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
#[ignore = "slow: deploy/test --all"]
fn teams_leave_operations_to_each_other_and_to_the_cluster() {
    let mut cluster = with_teams();
    let begin_move = |cluster: &mut ClusterStateFixture, team: &str| {
        let volume = cluster.add_volume(&format!("v{}", cluster.state.last_volume_id.0), &[P1]);
        cluster.tag_volume(volume, &[team]);
        let volume = &cluster.state.volumes[&volume];
        let from = *volume.replicas.keys().next().unwrap();
        let version = volume.set_version;
        let volume = volume.id;
        VolumeCommand::BeginStorageMigration { volume, from, pool: P3, retention_ms: 600_000, version, bandwidth: None }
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

/// Creates a stopped VM with these tags and one NIC on `lan0`.
pub(super) fn tagged_vm(name: &str, tags: &[&str], vlan: Option<u16>, trunk: &str) -> Command {
    let mut spec = spec(name);
    let tags = tags.iter().map(ToString::to_string).collect();
    spec.annotations = crate::annotations::Annotations { tags, ..Default::default() }.boxed();
    *spec.nics[0].guard = crate::nic_guard::NicGuard::ON;
    spec.nics[0].vlan = vlan;
    spec.nics[0].trunk = trunk.parse().unwrap_or_default();
    Command::CreateVm { spec, home: N1, desired: DesiredVmState::Stopped { force: false } }
}

#[test]
fn a_trunk_needs_only_its_own_vlans() {
    let mut cluster = with_teams();
    assert_eq!(cluster.propose_as("shop", tagged_vm("router", &[], None, "20-22")), Ok(()));
    assert!(cluster.propose_as("shop", tagged_vm("wide", &[], None, "20-30")).is_err());
    assert!(cluster.propose_as("shop", tagged_vm("untagged", &[], None, "")).is_err());
}

#[test]
fn a_shared_volume_stays_shared() {
    let mut cluster = with_teams();
    cluster.propose_as("shop", tagged_vm("web", &[], Some(20), "")).unwrap();
    let mut tags_after_use = |tags: &[&str], user: Option<&str>| {
        cluster.tag_volume(DATA, tags);
        for command in [attach, detach] {
            let command = command(cluster.data().generation.0);
            match user {
                Some(user) => cluster.propose_as(user, command).unwrap(),
                None => drop(cluster.accept(N1, command)),
            }
        }
        Vec::from_iter(cluster.data().annotations().tags.clone())
    };
    assert_eq!(tags_after_use(&["shop", "hr"], Some("shop")), ["hr", "shop"]);
    assert_eq!(tags_after_use(&["hr"], None), ["shop"], "an admin has handed it over");
}

#[test]
fn an_operator_cannot_take_a_volume_from_its_team() {
    let mut cluster = with_teams();
    cluster.accept(
        N1,
        AccessCommand::AddUser { name: "ops".into(), role: AccessRole::Operator, key: [9; 32], scope: None },
    );
    cluster.accept(N1, tagged_vm("web", &[], None, ""));
    cluster.tag_volume(DATA, &["shop"]);
    for command in [attach, detach] {
        let command = command(cluster.data().generation.0);
        cluster.propose_as("ops", command).unwrap();
    }
    assert_eq!(Vec::from_iter(&cluster.data().annotations().tags), ["shop"]);
}

#[test]
fn a_tag_cannot_pass_for_that_of_another_team() {
    let mut cluster = with_teams();
    let scope = Some(scope(&["human-res"], &[]).into());
    cluster.accept(N1, AccessCommand::AddUser { name: "bob".into(), role: AccessRole::Viewer, key: [9; 32], scope });
    cluster.propose_as("shop", tagged_vm("web", &["human.res", "eu.west"], Some(20), "")).unwrap();
    assert_eq!(Vec::from_iter(&cluster.web().spec.annotations().tags), ["eu.west", "shop"]);

    let annotations = Some(AnnotationChange { add_tags: ["human_res".into()].into(), ..Default::default() }.into());
    assert!(cluster.propose_as("shop", change_web(VmSpecChange { annotations, ..Default::default() })).is_err());
}

/// The groups `shop`, which has one VLAN, and `hr`, which has all networks.
fn with_groups() -> ClusterStateFixture {
    let mut cluster = with_teams();
    cluster.accept(N1, AccessCommand::SetProvider { provider: Some(provider().into()) });
    for (group, networks) in [("shop", &["lan0,vlan=20"][..]), ("hr", &[])] {
        let group = GroupRole { group: group.into(), role: AccessRole::Operator, scope: scope(&[group], networks) };
        cluster.accept(N1, AccessCommand::SetGroupRole { group: group.into() });
    }
    cluster
}

/// Signs in a member of both groups, whose ID is `ann`, under this name.
fn sign_in(name: &str, secret: u8) -> AccessCommand {
    let groups = vec!["shop".into(), "hr".into()];
    let identity = crate::ProviderIdentity { name: name.into(), groups, ..identity("ann", secret) };
    AccessCommand::BeginProviderSession { cookie: [secret; 32], identity: identity.into(), expires: 2 * NOON }
}

#[test]
fn the_networks_of_a_group_count_for_its_own_tags() {
    let mut cluster = with_groups();
    cluster.accept(N1, sign_in("ann", 10));
    let mut may_create =
        |name, tag, vlan| cluster.propose_as("ann@sso", tagged_vm(name, &[tag], Some(vlan), "")).is_ok();
    assert!(may_create("web", "shop", 20) && may_create("payroll", "hr", 30));
    assert!(!may_create("spy", "shop", 30));
}

#[test]
fn a_renamed_user_is_removed_with_all_sessions() {
    let mut cluster = with_groups();
    cluster.accept(N1, sign_in("ann", 10));
    cluster.accept(N1, sign_in("anna", 11));
    assert_eq!(cluster.state.access.sessions.len(), 2);

    cluster.accept(N1, AccessCommand::RemoveUser { name: "anna@sso".into() });
    assert!(cluster.state.access.sessions.is_empty());
}

/// Sets the IOPS limit of `web`; 0 removes it.
fn limit_iops(iops: u64) -> Command {
    let limits = VmLimits { iops: Some(iops), ..VmLimits::default() }.boxed();
    change_web(VmSpecChange { limits, ..Default::default() })
}

#[test]
fn a_team_lifts_its_own_limits_but_not_those_of_an_admin() {
    let mut cluster = with_teams();
    cluster.propose_as("shop", tagged_vm("web", &[], Some(20), "")).unwrap();
    let may_set = |cluster: &mut ClusterStateFixture, iops| cluster.propose_as("shop", limit_iops(iops)).is_ok();
    assert_eq!([100, 900, 0].map(|iops| may_set(&mut cluster, iops)), [true; 3]);

    cluster.accept(N1, limit_iops(500));
    assert_eq!([0, 501, 100, 500, 501].map(|iops| may_set(&mut cluster, iops)), [false, false, true, true, false]);

    cluster.accept(N1, limit_iops(0));
    assert_eq!([900, 0].map(|iops| may_set(&mut cluster, iops)), [true; 2]);
}

#[test]
fn a_limit_from_before_the_upgrade_counts_as_an_admins() {
    let mut cluster = with_teams_at(TEAM_SAFEGUARDS_SINCE - 1);
    let annotations = crate::annotations::Annotations { tags: ["shop".into()].into(), ..Default::default() }.boxed();
    let spec = crate::vm::VmSpec { annotations, ..spec("web") };
    cluster.accept(N1, Command::CreateVm { spec, home: N1, desired: DesiredVmState::Stopped { force: false } });
    cluster.accept(N1, limit_iops(100));
    assert_eq!(cluster.propose_as("shop", limit_iops(500)), Ok(()), "older daemons accept it");

    cluster.restart_all_at(LEVEL);
    assert!(matches!(cluster.propose_as("shop", limit_iops(900)), Err(Refusal::Forbidden(_))));
}

#[test]
fn the_last_admin_cannot_lock_themselves_out() {
    let admin = |name: &str, key| AccessCommand::AddUser {
        name: name.into(),
        role: AccessRole::Admin,
        key: [key; 32],
        scope: None,
    };
    let set = |role, scope| AccessCommand::SetRole { name: "root".into(), role, scope };
    for lockout in [
        set(AccessRole::Operator, None),
        set(AccessRole::Admin, Some(scope(&["shop"], &[]).into())),
        AccessCommand::RemoveUser { name: "root".into() },
    ] {
        let mut cluster = with_teams();
        cluster.accept(N1, admin("root", 8));
        assert!(matches!(cluster.propose_as("root", lockout.clone()), Err(Refusal::Forbidden(_))), "{lockout:?}");

        cluster.accept(N1, admin("deputy", 9));
        assert_eq!(cluster.propose_as("root", lockout), Ok(()));
        cluster.accept(N1, AccessCommand::RemoveUser { name: "deputy".into() });
    }
}

#[test]
fn the_last_admin_group_cannot_remove_itself() {
    let mut cluster = with_groups();
    let group = GroupRole { group: "staff".into(), role: AccessRole::Admin, scope: scope(&[], &[]) };
    cluster.accept(N1, AccessCommand::SetGroupRole { group: group.into() });
    let identity = identity("ann", 10).into();
    cluster.accept(N1, AccessCommand::BeginProviderSession { cookie: [10; 32], identity, expires: 2 * NOON });

    for lockout in
        [AccessCommand::RemoveGroupRole { group: "staff".into() }, AccessCommand::SetProvider { provider: None }]
    {
        assert!(matches!(cluster.propose_as("ann@sso", lockout), Err(Refusal::Forbidden(_))));
    }
    assert_eq!(cluster.propose_as("ann@sso", AccessCommand::RemoveGroupRole { group: "hr".into() }), Ok(()));
}

#[test]
fn a_vm_that_goes_to_another_team_leaves_its_site_with_its_volumes() {
    let mut cluster = with_teams();
    let site = || AnnotationChange { managed_by: Some("site".into()), ..Default::default() };
    let annotate =
        |change: AnnotationChange| change_web(VmSpecChange { annotations: Some(change.into()), ..Default::default() });
    let tag = |tag: &str, base| annotate(AnnotationChange { add_tags: [tag.into()].into(), ..base });
    let sites = |cluster: &ClusterStateFixture| {
        [cluster.web().spec.annotations(), cluster.data().annotations()].map(|object| object.managed_by.clone())
    };
    cluster.accept(N1, tagged_vm("web", &[], None, ""));
    cluster.accept(N1, attach(cluster.data().generation.0));
    cluster.accept(N1, annotate(site()));
    assert_eq!(sites(&cluster), ["site", ""], "a volume of no site joins none");
    cluster.accept(N1, VolumeCommand::AnnotateVolume { volume: DATA, change: site() });

    cluster.accept(N1, tag("eu", AnnotationChange::default()));
    cluster.accept(N1, tag("shop", site()));
    assert_eq!(sites(&cluster), ["site", "site"], "neither a plain tag nor the site's own change is a handover");

    cluster.accept(N1, tag("hr", AnnotationChange::default()));
    assert_eq!(sites(&cluster), ["", ""]);
}
