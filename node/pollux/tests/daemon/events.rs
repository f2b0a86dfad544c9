//! A follower of the events misses none, also when the daemon that is asked is killed and comes back.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    thread,
};

use serde_json::Value;

use crate::{
    cluster::{Cluster, LONG, command, until},
    process::Process,
};

/// Events that may wait to be heard; the program waits then.
const EVENTS_MAX: usize = 1024;

/// `pollux events --follow`, listened to until this is dropped.
struct Follower {
    program: Child,
    told: Receiver<Value>,
}

impl Follower {
    fn of(cluster: &Cluster, node: &str, after: u64) -> Self {
        let after = after.to_string();
        let words = ["events", "--follow", "--after", &after, "-o", "json"];
        let mut program = command(&cluster.socket(node), &words).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(program.stdout.take().unwrap()).lines();
        let (tell, told) = sync_channel(EVENTS_MAX);
        thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let event = serde_json::from_str(&line).expect("each line is one event");
                if tell.send(event).is_err() {
                    return;
                }
            }
        });
        Self { program, told }
    }

    fn next(&self) -> Value {
        self.told.recv_timeout(LONG).unwrap()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

fn says(event: &Value, words: &str) -> bool {
    event["text"].as_str().is_some_and(|text| text.contains(words))
}

#[test]
fn a_follower_hears_every_event_once_although_its_daemon_is_restarted() {
    let cluster = Cluster::of(2);
    cluster.join("w3", &["--witness"]);
    let asked = Process::start(&cluster, "w3");
    cluster.is_well_for("w3");
    let before: Value = cluster.on("w3", &["events", "-o", "json"]).done().json();
    let before = before["cursor"].as_u64().unwrap();
    let follower = Follower::of(&cluster, "w3", before);

    cluster.run("cluster token --node n7").done();
    let mut heard = vec![follower.next()];
    assert!(says(&heard[0], "n7"), "{heard:?}");

    // What happens while its daemon is dead, and that it lives again.
    drop(asked);
    cluster.run("cluster token --node n8").done();
    let _asked = Process::start(&cluster, "w3");
    while !heard.last().is_some_and(|event| says(event, "the daemon of w3 started again")) {
        heard.push(follower.next());
    }
    assert!(heard.iter().any(|event| says(event, "n8")), "{heard:?}");
    let numbers: Vec<u64> = heard.iter().filter_map(|event| event["number"].as_u64()).collect();
    let gapless: Vec<u64> = (before + 1..).take(heard.len()).collect();
    assert_eq!(numbers, gapless, "each once, in order");

    // A later reader goes on where this one was, at another node.
    let last = numbers[numbers.len() - 1];
    until("another node to have them all", || {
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
    let mut cluster = Cluster::of(3);
    let has = |cluster: &Cluster, text: &str| {
        crate::cluster::until(text, || {
            let events = cluster.run("events").out;
            if events.matches(text).count() == 1 { Ok(()) } else { Err(events) }
        });
    };
    cluster.stop("n3");
    has(&cluster, "node n3 is down");
    cluster.kill("n2");
    crate::cluster::until("six seconds without a quorum", || {
        let status: serde_json::Value = cluster.run("cluster status -o json").json();
        if status["touched_ms"].as_u64() > Some(6_000) { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.start("n3");
    has(&cluster, "the quorum is restored");
    has(&cluster, "node n3 is up again");
    has(&cluster, "node n2 is down");
}
