//! A machine goes on from the first moments after a reboot. The test plays the firmware's part, at the ports of a real QEMU.

use std::time::Duration;

use crate::guest::{Disguise, World, memory};
use pollux_qemu::{Machine, Role};
use serde_json::json;

const DEADLINE: Duration = Duration::from_secs(30);
/// Values of SMI_EN: the guest's own interrupts are allowed, and all of them are switched on or off.
const ON: u32 = 0x21;
const OFF: u32 = 0x20;

async fn monitor(machine: &Machine, line: String) -> String {
    let said = machine.qmp().execute("human-monitor-command", json!({ "command-line": line }), DEADLINE).await;
    said.unwrap().as_str().unwrap().to_owned()
}

/// Writes to the chipset's PCI configuration.
async fn configures(machine: &Machine, register: u32, value: u32) {
    monitor(machine, format!("o /w 0xcf8 {:#x}", 0x8000_f800 + register)).await;
    monitor(machine, format!("o /w 0xcfc {value:#x}")).await;
}

/// Tells whether SMI_EN takes a value.
async fn switches(machine: &Machine, value: u32) -> bool {
    configures(machine, 0x40, 0x601).await;
    configures(machine, 0x44, 0x80).await;
    monitor(machine, format!("o /w 0x630 {value:#x}")).await;
    monitor(machine, "i /w 0x630".to_owned()).await.contains(&format!("= {value:#010x}"))
}

#[tokio::test]
async fn the_lock_on_system_management_interrupts_outlasts_a_move_and_not_a_reset() {
    let (world, memory) = (World::new(), memory());
    for is_reset in [false, true] {
        let source = world.start("here", &memory, Disguise::Sector, Role::Fresh).await;
        assert!(switches(&source, ON).await);
        configures(&source, 0xa0, 0x10).await;
        assert!(!switches(&source, OFF).await);
        if is_reset {
            source.qmp().execute("system_reset", json!({}), DEADLINE).await.unwrap();
            monitor(&source, "info status".to_owned()).await;
        }

        let target = world.start("there", &memory, Disguise::Sector, Role::Trial).await;
        target.load_state(source.checkpoint().await.unwrap()).await.unwrap();
        assert!(switches(&target, ON).await, "the firmware halts");
        assert_eq!(switches(&target, OFF).await, is_reset);
    }
}
