//! A move that is told how to go: beforehand, and while it runs.

use pollux_system_tests::{
    World, census,
    cli::exit,
    client::Client,
    views::{Ended, Preflight},
    waiting::SETTLE,
};

/// Keeps the guest's processor busy, and its memory changing faster than a link carries it away.
const FAST: &str = "DIRTY 96 4000";
/// Lets it go on quietly.
const SLOW: &str = "DIRTY 96 5";

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_move_goes_as_it_is_told() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n1");
    guest.ask("FILL 96 random");
    a_dry_run_names_every_reason_and_starts_nothing(&world, &guest);
    a_move_that_is_cancelled_while_copying_leaves_the_vm_where_it_was(&world, &guest, &boot);
    a_guest_faster_than_the_link_stays_and_the_report_says_why(&world, &guest, &boot);
    a_guest_too_fast_for_its_link_converges_when_it_may_be_slowed_down_and_has_its_speed_back(&world, &guest, &boot);
    assert_eq!(guest.boot(), boot);
}

fn a_dry_run_names_every_reason_and_starts_nothing(world: &World, guest: &Client) {
    let answer = world.pollux("n3", &["vm", "migrate", "web", "--dry-run"]).code(exit::OK);
    let all: Preflight = answer.value();
    let fits: Vec<(&str, bool)> = all.targets.iter().map(|target| (target.node.as_str(), target.fits)).collect();
    assert_eq!(fits, [("n2", true), ("n3", true)]);

    let one: Preflight =
        world.pollux("n3", &["vm", "migrate", "web", "--to", "n2", "--dry-run"]).code(exit::OK).value();
    let forecast = one.targets[0].forecast.as_ref().expect("a node asked for by name has a forecast");
    assert!(forecast.converges && forecast.rounds >= 2 && forecast.memory_bytes > 32 << 20, "{forecast:?}");
    assert!(forecast.blackout_ms > 0 && forecast.copy_bytes_per_s > 1 << 20, "{forecast:?}");

    // A guest that cannot be carried away is known beforehand.
    guest.ask(FAST);
    let words = ["vm", "migrate", "web", "--to", "n2", "--dry-run", "--bandwidth", "10MB"];
    world.pollux("n3", &words).refused(exit::FAILED, &["would not converge"]);
    guest.ask(SLOW);

    // Two reasons at once: its kernel is not there, and it is not up.
    world.kill("n2");
    world.pollux("n1", &["vm", "migrate", "web", "--to", "n2", "--dry-run"]).refused(exit::CONFLICT, &["n2"]);
    world.start_again("n2");
    world.healthy();

    assert!(world.operations("n1").is_empty(), "nothing was started");
    world.pollux("n1", &["vm", "migrate", "web", "--to", "n1", "--dry-run"]).refused(exit::CONFLICT, &["n1"]);
}

fn a_move_that_is_cancelled_while_copying_leaves_the_vm_where_it_was(world: &World, guest: &Client, boot: &str) {
    guest.ask("DIRTY 96 200");
    let before = world.settled("n1");
    let watch = world.watch(guest);

    let mut following = world.begin_move("n1", "n2", &["--max-blackout", "35ms"]);
    assert!(following.reaches("copying", SETTLE));
    let operation = world.last_operation("n3");

    // Cancelled is what this verb is to bring about, and no success of the one that asked for the move.
    let cancelled: Ended = world.pollux("n3", &["op", "cancel", &operation.id[..10]]).json();
    assert_eq!((cancelled.operation.as_str(), cancelled.result.as_deref()), (operation.id.as_str(), Some("cancelled")));
    let _ = following.ends(SETTLE).code(exit::CANCELLED);

    let vm = world.settled("n2");
    assert_eq!((vm.on(), vm.generation), ("n1", before.generation), "nothing changed hands");
    world.has("n2", 0).expect("nothing is left at the target");
    world.pollux("n2", &["op", "cancel", &operation.id]).refused(exit::CONFLICT, &[&operation.id]);
    let _ = world.pollux("n1", &["op", "watch", &operation.id]).code(exit::CANCELLED);

    guest.check_memory();
    watch.finish().nothing_lost(boot);
}

/// It cannot be moved within the blackout wished for. That is no defect, so it ends in a report, and the guest has noticed nothing.
fn a_guest_faster_than_the_link_stays_and_the_report_says_why(world: &World, guest: &Client, boot: &str) {
    guest.ask(FAST);
    let watch = world.watch(guest);

    let answer = world.pollux("n1", &["vm", "migrate", "web", "--to", "n2", "--max-blackout", "35ms"]);
    let answer = answer.code(exit::FAILED);
    let ended: Ended = answer.value();
    assert_eq!(ended.result.as_deref(), Some("failed"));
    let reason = ended.reason.expect("a move that failed says why");
    assert!(
        reason.contains("MiB are left") && reason.contains("MiB/s"),
        "what is written anew, and the link: {reason}"
    );
    assert!(answer.complaint().error.contains(&reason), "the complaint is the report");

    let vm = world.settled("n1");
    assert_eq!((vm.on(), vm.runtime.as_str()), ("n1", "running"));
    guest.check_memory();
    watch.finish().nothing_lost(boot);
}

fn a_guest_too_fast_for_its_link_converges_when_it_may_be_slowed_down_and_has_its_speed_back(
    world: &World,
    guest: &Client,
    boot: &str,
) {
    let watch = world.watch(guest);
    let qemus = |node: &str| census::qemus(&world.host(node)).expect("its processes can be listed");
    let source = qemus("n1");
    let words = ["--bandwidth", "60MB", "--allow-throttle", "--max-blackout", "300ms"];
    let answer = world.begin_move("n1", "n2", &words).ends(SETTLE * 2).code(exit::OK);
    let ended: Ended = answer.value();
    let report = ended.report.expect("a move that succeeded says what it cost");
    assert!(report.throttle_percent > 0, "it would not have converged otherwise: {report:?}");
    assert_eq!(guest.boot(), boot);
    guest.ask(SLOW);
    guest.check_memory();
    watch.finish().nothing_lost(boot);
    // Nothing of the throttle is left, on either node.
    for qemu in [source, qemus("n2")].concat() {
        assert_eq!(census::throttled(qemu), Vec::<String>::new());
    }
}
