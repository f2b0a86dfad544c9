//! User management, and the attribution of events.

use super::*;
use crate::{
    ApplySafetyChecks,
    access_scope::AccessScope,
    limits::{CERTIFICATE_MAX, SESSIONS_PER_USER_MAX, USERS_MAX},
    single_sign_on::{GroupRole, OidcProvider, SingleSignOn},
};

fn add(name: &str, key: u8) -> Command {
    AccessCommand::AddUser { name: name.into(), role: AccessRole::Viewer, key: [key; 32], scope: None }.into()
}

#[test]
fn user_names_and_keys_are_unique() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, add("backup", 1));
    assert!(matches!(cluster.refuse(N1, add("backup", 2)), Refusal::NameTaken(_)));
    cluster.refuse(N1, add("other", 1));
    cluster.refuse(N1, add("Not a name", 2));

    cluster.accept(N1, AccessCommand::SetRole { name: "backup".into(), role: AccessRole::Admin, scope: None });
    cluster.accept(N1, AccessCommand::SetKey { name: "backup".into(), key: [2; 32] });
    let user = &cluster.state.access.users["backup"];
    assert_eq!((user.role, user.key_hash), (AccessRole::Admin, [2; 32]));

    let remove = Command::from(AccessCommand::RemoveUser { name: "backup".into() });
    cluster.accept(N1, remove.clone());
    assert_eq!(cluster.refuse(N1, remove), Refusal::NoSuchUser("backup".to_string()));
}

#[test]
fn users_need_their_level_and_are_limited() {
    assert!(matches!(ClusterStateFixture::with_data().refuse(N1, add("early", 1)), Refusal::LevelTooLow { .. }));
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    for key in (0..=u8::MAX).take(USERS_MAX) {
        cluster.accept(N1, add(&format!("u{key}"), key));
    }
    assert!(matches!(cluster.refuse(N1, add("late", u8::MAX)), Refusal::LimitReached { .. }));
}

#[test]
fn first_https_ca_is_kept() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    let offer = |certificate: Vec<u8>| Command::from(AccessCommand::OfferCaCertificate { certificate });
    cluster.refuse(N1, offer(vec![1; CERTIFICATE_MAX + 1]));
    cluster.accept(N1, offer(vec![1]));
    cluster.accept(N2, offer(vec![2]));
    assert_eq!(cluster.state.access.ca_certificate, [1]);
}

#[test]
fn remote_user_changes_need_admin_and_are_attributed() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, add("root", 2));
    let by_root = |id| Proposal {
        id: op_id(id),
        proposer: N1,
        at: NOON,
        user: Some("root".into()),
        scope: None,
        automatic_reason: None,
        command: add("backup", 1),
    };
    assert!(cluster.state.clone().apply(9_998, &by_root(9_998)).outcome.into_result().is_err());

    cluster.accept(N1, AccessCommand::SetRole { name: "root".into(), role: AccessRole::Admin, scope: None });
    let mut state = cluster.state;
    state.apply(9_999, &by_root(9_999));
    assert_eq!(state.events.back().and_then(|event| event.user.as_deref()), Some("root"));
}

pub(super) fn scope(tags: &[&str], networks: &[&str]) -> AccessScope {
    AccessScope {
        tags: tags.iter().map(ToString::to_string).collect(),
        networks: networks.iter().map(|network| network.parse().unwrap()).collect(),
    }
}

pub(super) fn identity(name: &str, key: u8) -> crate::ProviderIdentity {
    crate::ProviderIdentity {
        issuer: provider().issuer,
        subject: name.into(),
        name: name.into(),
        groups: vec!["staff".into()],
        key: [key; 32],
    }
}

pub(super) fn provider() -> OidcProvider {
    OidcProvider {
        issuer: "https://id.example".into(),
        client_id: "pollux".into(),
        client_secret: Some(crate::notifications::Secret("secret".into())),
        stored_secret: None,
        ca_certificates: String::new(),
        scopes: "profile".into(),
        username_claim: "email".into(),
        groups_claim: "groups".into(),
    }
}

#[test]
fn the_log_refuses_changes_outside_a_users_scope() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, create("web", N1, DesiredVmState::Stopped { force: false }));
    let limits = Some(scope(&["shop"], &[]).into());
    cluster.accept(
        N1,
        AccessCommand::AddUser { name: "ann".into(), role: AccessRole::Admin, key: [1; 32], scope: limits },
    );
    let mut by_ann = |command: Command| Proposal { user: Some("ann".into()), ..cluster.proposal(N1, command) };
    let delete = VmCommand::DeleteVm { vm: VmId(1) }.into();
    let foreign = [set_desired(DesiredVmState::Running), delete, attach(0)].map(&mut by_ann);
    let own = by_ann(super::teams::tagged_vm("mine", &[], None, ""));

    for proposal in foreign {
        let unchecked = cluster.state.clone().apply_with(&ApplySafetyChecks::without_scope_check(), 9_999, &proposal);
        assert!(unchecked.outcome.into_result().is_ok(), "the control: {proposal:?}");
        assert!(
            matches!(cluster.apply(&proposal).outcome, ApplyOutcome::Refused(Refusal::Forbidden(_))),
            "{proposal:?}"
        );
    }
    cluster.apply(&own);
    assert!(cluster.state.vm_named("mine").unwrap().spec.annotations().tags.contains("shop"));
}

#[test]
fn sessions_are_bounded_and_end_with_their_key() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, add("ann", 1));
    let begin = |cookie: u8, key| AccessCommand::BeginSession {
        cookie: [cookie; 32],
        key: [key; 32],
        expires: 2 * NOON + u64::from(cookie),
    };
    cluster.refuse(N1, begin(0, 2));
    (0..=u8::MAX).take(SESSIONS_PER_USER_MAX + 1).for_each(|cookie| drop(cluster.accept(N1, begin(cookie, 1))));
    let sessions = &cluster.state.access.sessions;
    assert!(sessions.len() == SESSIONS_PER_USER_MAX && !sessions.contains_key(&[0; 32]));
    cluster.accept(N1, AccessCommand::SetKey { name: "ann".into(), key: [2; 32] });
    assert!(cluster.state.access.sessions.is_empty());
}

#[test]
fn groups_never_add_up_to_more_than_each_grants() {
    let group = |group: &str, role, scope| GroupRole { group: group.into(), role, scope };
    let groups = vec![
        group("staff", AccessRole::Viewer, scope(&[], &[])),
        group("shop", AccessRole::Operator, scope(&["shop"], &[])),
        group("hr", AccessRole::Operator, scope(&["hr"], &[])),
        group("dmz", AccessRole::Operator, scope(&[], &["br1"])),
    ];
    let settings = SingleSignOn { provider: provider(), groups };
    let rights_at = |level: u32, groups: &[&str]| {
        let rights = settings.rights_of(
            &groups.iter().map(ToString::to_string).collect::<Vec<_>>(),
            level >= crate::feature_level::EXACT_SCOPES_SINCE,
        )?;
        Some((rights.role, rights.scope, rights.grants))
    };
    let operator = |scope, grants| Some((AccessRole::Operator, scope, grants));
    assert_eq!(rights_at(8, &["guests"]), None);
    assert_eq!(rights_at(8, &["staff", "hr", "shop"]), operator(scope(&["shop", "hr"], &[]), vec![1, 2]));
    assert_eq!(rights_at(8, &["shop", "dmz"]), operator(scope(&[], &["br1"]), vec![1, 3]));
    assert_eq!(rights_at(7, &["shop", "dmz"]), operator(scope(&[], &["br1"]), vec![]));
}
