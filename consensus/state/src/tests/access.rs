//! User management, and the attribution of events.

use super::*;
use crate::limits::{CERTIFICATE_MAX, USERS_MAX};

fn add(name: &str, key: u8) -> Command {
    AccessCommand::AddUser { name: name.into(), role: AccessRole::Viewer, key: [key; 32] }.into()
}

#[test]
fn user_names_and_keys_are_unique() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, add("backup", 1));
    assert!(matches!(cluster.refuse(N1, add("backup", 2)), Refusal::NameTaken(_)));
    cluster.refuse(N1, add("other", 1));
    cluster.refuse(N1, add("Not a name", 2));

    cluster.accept(N1, AccessCommand::SetRole { name: "backup".into(), role: AccessRole::Admin });
    cluster.accept(N1, AccessCommand::SetKey { name: "backup".into(), key: [2; 32] });
    let user = &cluster.state.access.users["backup"];
    assert_eq!((user.role, user.key), (AccessRole::Admin, [2; 32]));

    let remove = Command::from(AccessCommand::RemoveUser { name: "backup".into() });
    cluster.accept(N1, remove.clone());
    assert_eq!(cluster.refuse(N1, remove), Refusal::NoSuchUser("backup".to_string()));
}

#[test]
fn users_need_their_level_and_are_limited() {
    assert!(matches!(ClusterStateFixture::with_data().refuse(N1, add("early", 1)), Refusal::NotYet { .. }));
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    for key in (0..=u8::MAX).take(USERS_MAX) {
        cluster.accept(N1, add(&format!("u{key}"), key));
    }
    assert!(matches!(cluster.refuse(N1, add("late", u8::MAX)), Refusal::Full { .. }));
}

#[test]
fn first_https_ca_is_kept() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    let offer = |certificate: Vec<u8>| Command::from(AccessCommand::OfferAuthority { certificate });
    cluster.refuse(N1, offer(vec![1; CERTIFICATE_MAX + 1]));
    cluster.accept(N1, offer(vec![1]));
    cluster.accept(N2, offer(vec![2]));
    assert_eq!(cluster.state.access.authority, [1]);
}

#[test]
fn remote_user_changes_need_admin_and_are_attributed() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, add("root", 2));
    let by_root = |id| Proposal {
        id: op_id(id),
        by: N1,
        at: NOON,
        user: Some("root".into()),
        trigger: None,
        command: add("backup", 1),
    };
    assert!(cluster.state.clone().apply(9_998, &by_root(9_998)).outcome.into_result().is_err());

    cluster.accept(N1, AccessCommand::SetRole { name: "root".into(), role: AccessRole::Admin });
    let mut state = cluster.state;
    state.apply(9_999, &by_root(9_999));
    assert_eq!(state.events.back().and_then(|event| event.user.as_deref()), Some("root"));
}
