//! Requests to let go of a device, which a guest may miss.

use std::time::Duration;

use crate::guest;
use crate::guest::{Disguise, World, counts_on, memory, nic};
use pollux_qemu::{Launch, Machine, Plugged, Role};
use serde_json::json;

/// The guest has no driver for that, as each one at the beginning of its boot.
#[tokio::test]
async fn a_guest_that_is_asked_for_a_device_as_it_starts_can_be_asked_again() {
    let (world, memory) = (World::new(), memory());
    let (nic, _wire) = nic(1, false).await;
    let launch =
        Launch { ports: true, nics: vec![nic], ..world.launch("early", &memory, Disguise::Sector, Role::Fresh) };
    let machine = Machine::start(&world.spawner, launch).await.unwrap();

    assert!(!machine.ask_to_let_go(Plugged::Nic(0)).await.unwrap(), "it has not run yet");
    machine.cont().await.unwrap();
    assert!(machine.ask_to_let_go(Plugged::Nic(0)).await.unwrap());

    counts_on(&machine, 1).await;
    assert!(!machine.has_let_go(Plugged::Nic(0), Duration::ZERO).await.unwrap());
    let again = machine.qmp().execute("device_del", json!({ "id": "nic0" }), guest::PATIENCE).await;
    again.expect("QEMU passes the request on");
}
