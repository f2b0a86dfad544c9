//! An event follower misses nothing, even if its daemon is killed and restarted.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    thread,
};

use serde_json::Value;

use crate::{
    harness::{TIMEOUT, TestCluster, command, wait_for},
    process_harness::DaemonProcess,
};

/// Buffered events before the follower blocks.
const EVENTS_MAX: usize = 1024;

/// A running `pollux events --follow`, killed on drop.
struct EventFollower {
    program: Child,
    events: Receiver<Value>,
}

impl EventFollower {
    fn spawn(cluster: &TestCluster, node: &str, after: u64) -> Self {
        let after = after.to_string();
        let words = ["events", "--follow", "--after", &after, "-o", "json"];
        let mut program = command(&cluster.socket(node), &words).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(program.stdout.take().unwrap()).lines();
        let (sender, events) = sync_channel(EVENTS_MAX);
        thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let event = serde_json::from_str(&line).expect("each line is one event");
                if sender.send(event).is_err() {
                    return;
                }
            }
        });
        Self { program, events }
    }

    fn next(&self) -> Value {
        self.events.recv_timeout(TIMEOUT).unwrap()
    }
}

impl Drop for EventFollower {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

fn mentions(event: &Value, words: &str) -> bool {
    event["text"].as_str().is_some_and(|text| text.contains(words))
}

#[test]
fn follower_gets_each_event_once_across_daemon_restart() {
    let cluster = TestCluster::new(2);
    cluster.join("w3", &["--witness"]);
    let daemon = DaemonProcess::start(&cluster, "w3");
    cluster.wait_healthy_on("w3");
    let before: Value = cluster.on("w3", &["events", "-o", "json"]).success().json();
    let before = before["cursor"].as_u64().unwrap();
    let follower = EventFollower::spawn(&cluster, "w3", before);

    cluster.run("cluster token --node n7").success();
    let mut received = vec![follower.next()];
    assert!(mentions(&received[0], "n7"), "{received:?}");

    // It gets the events from while its daemon was down, and the restart itself.
    drop(daemon);
    cluster.run("cluster token --node n8").success();
    let _daemon = DaemonProcess::start(&cluster, "w3");
    while !received.last().is_some_and(|event| mentions(event, "the daemon of w3 started again")) {
        received.push(follower.next());
    }
    assert!(received.iter().any(|event| mentions(event, "n8")), "{received:?}");
    let numbers: Vec<u64> = received.iter().filter_map(|event| event["number"].as_u64()).collect();
    let gapless: Vec<u64> = (before + 1..).take(received.len()).collect();
    assert_eq!(numbers, gapless, "each once, in order");

    // Another reader resumes from the same cursor on another node.
    let last = numbers[numbers.len() - 1];
    wait_for("another node to have them all", || {
        let found = cluster.json(&format!("events --after {before}"));
        if found["cursor"].as_u64() >= Some(last) { Ok(()) } else { Err(found.to_string()) }
    });
    let found = cluster.json(&format!("events --after {}", last - 1));
    assert_eq!(found["events"][0]["number"], last, "{found}");

    // A cursor of another cluster would wait for ever.
    cluster.run("events --after 1000000").failed(4, &["1000000"]);
}

#[test]
fn a_failed_host_and_a_lost_quorum_are_recorded() {
    let mut cluster = TestCluster::new(3);
    let has = |cluster: &TestCluster, text: &str| {
        crate::harness::wait_for(text, || {
            let events = cluster.run("events").out;
            if events.matches(text).count() == 1 { Ok(()) } else { Err(events) }
        });
    };
    cluster.stop("n3");
    has(&cluster, "node n3 is down");
    cluster.kill("n2");
    crate::harness::wait_for("six seconds without a quorum", || {
        let status: serde_json::Value = cluster.run("cluster status -o json").json();
        if status["touched_ms"].as_u64() > Some(6_000) { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.start("n3");
    has(&cluster, "the quorum is restored");
    has(&cluster, "node n3 is up again");
    has(&cluster, "node n2 is down");
}
