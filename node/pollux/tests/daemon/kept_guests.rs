//! Guests that a daemon keeps for its next incarnation.

use std::{thread, time::Duration};

use pollux_state::id::VmId;
use serde_json::Value;

use crate::harness::{TestCluster, wait_until};

/// The secondary resumed the guest between two checks of the starting daemon.
#[test]
fn kept_guest_running_elsewhere_is_discarded() {
    let mut cluster = TestCluster::new(2);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    cluster.stop("n2");
    cluster.set_fakes(|fakes| fakes.kept_guest = Some(("n2".into(), VmId(1))));
    cluster.start("n2");
    wait_until("its memory to be free", || cluster.fake_state().kept_guest, Option::is_none);
}

/// The next daemon builds the machine from the devices in the committed state.
#[test]
fn guest_is_kept_only_after_unplug_commits() {
    let mut cluster = TestCluster::new(3);
    cluster.pool("n1", "fast");
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    cluster.run("volume attach data --vm web").success();
    cluster.set_fakes(|fakes| (fakes.keeps_guests, fakes.blocks_unplug) = (true, true));
    let detaches = cluster.spawn_on("n2", "volume detach data");
    wait_until("the unplug request", || cluster.fake_state().unplug_requests, |requests| *requests > 0);

    cluster.stop_keeping_guests("n1");
    // Much longer than handing over a guest takes.
    thread::sleep(Duration::from_millis(500));
    assert_eq!(cluster.fake_state().kept, 0, "the guest has not released the disk yet");
    cluster.set_fakes(|fakes| fakes.blocks_unplug = false);
    cluster.stop("n1");
    assert_eq!(cluster.fake_state().kept, 1);
    let show = || cluster.run_on("n2", "volume show data -o json");
    wait_until("the detach to be committed", show, |data| data.code == 0 && data.json::<Value>()["vm"].is_null());
    // Its node may have ended before it could answer.
    detaches.join().unwrap();
}
