//! Users come and go, and events name them.

use alloc::{format, string::ToString, vec, vec::Vec};

use super::world::*;
use crate::{
    AccessCommand, Command, Proposal, Refusal,
    access::Role,
    limits::{CERTIFICATE_MAX, USERS_MAX},
};

fn add(name: &str, key: u8) -> Command {
    AccessCommand::AddUser { name: name.into(), role: Role::Viewer, key: [key; 32] }.into()
}

#[test]
fn a_user_has_one_name_one_role_and_one_key_of_their_own() {
    let mut world = upgraded(World::with_data());
    world.accept(N1, add("backup", 1));
    assert!(matches!(world.refuse(N1, add("backup", 2)), Refusal::NameTaken(_)));
    world.refuse(N1, add("other", 1));
    world.refuse(N1, add("Not a name", 2));

    world.accept(N1, AccessCommand::SetRole { name: "backup".into(), role: Role::Admin }.into());
    world.accept(N1, AccessCommand::SetKey { name: "backup".into(), key: [2; 32] }.into());
    let user = &world.state.access.users["backup"];
    assert_eq!((user.role, user.key), (Role::Admin, [2; 32]));

    let remove = Command::from(AccessCommand::RemoveUser { name: "backup".into() });
    world.accept(N1, remove.clone());
    assert_eq!(world.refuse(N1, remove), Refusal::NoSuchUser("backup".to_string()));
}

#[test]
fn users_wait_for_their_level_and_are_not_too_many() {
    assert!(matches!(World::with_data().refuse(N1, add("early", 1)), Refusal::NotYet { .. }));
    let mut world = upgraded(World::with_data());
    for key in (0..=u8::MAX).take(USERS_MAX) {
        world.accept(N1, add(&format!("u{key}"), key));
    }
    assert!(matches!(world.refuse(N1, add("late", u8::MAX)), Refusal::Full { .. }));
}

#[test]
fn the_first_authority_stays() {
    let mut world = upgraded(World::with_data());
    let offer = |certificate: Vec<u8>| Command::from(AccessCommand::OfferAuthority { certificate });
    world.refuse(N1, offer(vec![1; CERTIFICATE_MAX + 1]));
    world.accept(N1, offer(vec![1]));
    world.accept(N2, offer(vec![2]));
    assert_eq!(world.state.access.authority, [1]);
}

#[test]
fn only_an_admin_changes_users_from_afar_and_events_name_them() {
    let mut world = upgraded(World::with_data());
    world.accept(N1, add("root", 2));
    let by_root =
        |id| Proposal { id: op_id(id), by: N1, at: NOON, user: Some("root".into()), command: add("backup", 1) };
    assert!(world.state.clone().apply(9_998, &by_root(9_998)).outcome.done().is_err());

    world.accept(N1, AccessCommand::SetRole { name: "root".into(), role: Role::Admin }.into());
    let mut state = world.state;
    state.apply(9_999, &by_root(9_999));
    assert_eq!(state.events.back().and_then(|event| event.user.as_deref()), Some("root"));
}
