//! An event follower misses nothing, even if its daemon is killed and restarted.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    sync::mpsc::{Receiver, sync_channel},
    thread,
};

use serde_json::Value;

use crate::{
    harness::{TIMEOUT, TestCluster, command, wait_until},
    process_harness::{DaemonProcess, KillOnDrop},
};

/// Buffered events before the follower blocks.
const EVENTS_MAX: usize = 1024;

/// A running `pollux events --follow`, killed on drop.
struct EventsFollowTestProcess {
    _program: KillOnDrop,
    events: Receiver<Value>,
}

impl EventsFollowTestProcess {
    fn spawn(cluster: &TestCluster, node: &str, after: u64) -> Self {
        let after = after.to_string();
        let words = ["events", "--follow", "--after", &after, "-o", "json"];
        let mut program = command(&cluster.socket(node), &words).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(program.stdout.take().unwrap()).lines();
        let (sender, events) = sync_channel(EVENTS_MAX);
        let mut parsed = lines.map_while(Result::ok).map(|line| serde_json::from_str(&line).expect("one event a line"));
        thread::spawn(move || parsed.try_for_each(|event: Value| sender.send(event)));
        Self { _program: KillOnDrop(program), events }
    }

    fn next(&self) -> Value {
        self.events.recv_timeout(TIMEOUT).unwrap()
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
    let before = cluster.json_on("w3", "events");
    let before = before["cursor"].as_u64().unwrap();
    let follower = EventsFollowTestProcess::spawn(&cluster, "w3", before);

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
    cluster.wait_json(&format!("events --after {before}"), |found| found["cursor"].as_u64() >= Some(last));
    let found = cluster.json(&format!("events --after {}", last - 1));
    assert_eq!(found["events"][0]["number"], last, "{found}");

    // A cursor of another cluster would wait for ever.
    cluster.run("events --after 1000000").failed(4, &["1000000"]);
}

#[test]
fn a_failed_host_and_a_lost_quorum_are_recorded() {
    let mut cluster = TestCluster::new(3);
    let has = |cluster: &TestCluster, text: &str| {
        wait_until(text, || cluster.run("events").out, |events| events.matches(text).count() == 1);
    };
    cluster.stop("n3");
    has(&cluster, "node n3 is down");
    cluster.kill("n2");
    let status = || cluster.run("cluster status -o json").json::<Value>();
    wait_until("six seconds without a quorum", status, |status| status["touched_ms"].as_u64() > Some(6_000));
    cluster.start("n3");
    has(&cluster, "the quorum is restored");
    has(&cluster, "node n3 is up again");
    has(&cluster, "node n2 is down");
}
