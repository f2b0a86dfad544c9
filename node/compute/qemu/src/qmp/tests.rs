//! Tests the client against a fake QEMU, which can misbehave in ways a real one does not.

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::*;
use crate::fd_passing;

const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(10);

/// The other end: reads commands, says whatever a test wants.
struct FakeQmpServer {
    lines: BufReader<tokio::net::UnixStream>,
}

impl FakeQmpServer {
    async fn send(&mut self, text: &str) {
        // A client that hung up is a test's expectation, not a failure.
        let _ = self.lines.get_mut().write_all(text.as_bytes()).await;
    }

    /// The next command: its number and its name.
    async fn next_command(&mut self) -> Option<(u64, String)> {
        let mut line = String::new();
        self.lines.read_line(&mut line).await.ok().filter(|length| *length > 0)?;
        let command: Value = serde_json::from_str(&line).unwrap();
        Some((command["id"].as_u64().unwrap(), command["execute"].as_str().unwrap().to_owned()))
    }

    async fn reply(&mut self, id: u64) {
        self.send(&format!("{{\"return\": {{\"number\": {id}}}, \"id\": {id}}}\r\n")).await;
    }
}

/// A negotiated client and its counterpart.
async fn pair() -> (QmpClient, FakeQmpServer, TaskTracker) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let mut fake = FakeQmpServer { lines: BufReader::new(fd_passing::into_async(theirs).unwrap()) };
    let tasks = TaskTracker::new();
    let greet = async {
        fake.send("{\"QMP\": {\"version\": {}, \"capabilities\": [\"oob\"]}}\r\n").await;
        let (id, name) = fake.next_command().await.unwrap();
        assert_eq!(name, "qmp_capabilities");
        fake.reply(id).await;
    };
    let (qmp, ()) = tokio::join!(QmpClient::connect(ours, &tasks), greet);
    (qmp.unwrap(), fake, tasks)
}

#[tokio::test]
async fn replies_find_their_commands_in_any_order() {
    let (qmp, mut fake, _tasks) = pair().await;
    let mut first = qmp.begin("one", json!({}), None).unwrap();
    let mut second = qmp.begin("two", json!({}), None).unwrap();
    let (one, _) = fake.next_command().await.unwrap();
    let (two, _) = fake.next_command().await.unwrap();
    fake.reply(two).await;
    fake.send(&format!("{{\"error\": {{\"class\": \"GenericError\", \"desc\": \"no\"}}, \"id\": {one}}}\n")).await;

    assert_eq!(second.wait(LONG).await.unwrap()["number"], two);
    let refused = first.wait(LONG).await;
    assert!(matches!(refused, Err(QmpError::Rejected { description, .. }) if description == "no"));
}

#[tokio::test]
async fn a_slow_reply_is_not_a_failure() {
    let (qmp, mut fake, _tasks) = pair().await;
    let mut stop = qmp.begin("stop", json!({}), None).unwrap();
    let forgotten = qmp.execute("cont", json!({}), SHORT).await;
    assert!(matches!(forgotten, Err(QmpError::Slow { .. })));
    assert!(matches!(stop.wait(SHORT).await, Err(QmpError::Slow { .. })));

    for _ in 0..2 {
        let (id, _) = fake.next_command().await.unwrap();
        fake.reply(id).await;
    }
    assert!(stop.wait(LONG).await.is_ok(), "it can still be waited for");
    let mut next = qmp.begin("query-status", json!({}), None).unwrap();
    let (id, _) = fake.next_command().await.unwrap();
    fake.reply(id).await;
    assert_eq!(next.wait(LONG).await.unwrap()["number"], id, "a late reply is nobody else's");
    assert_eq!(qmp.late_replies(), 1);
}

#[tokio::test]
async fn too_many_commands_without_a_reply_are_refused() {
    let (qmp, mut fake, _tasks) = pair().await;
    let pending: Vec<_> = (0..OUTSTANDING_MAX).map(|_| qmp.begin("stop", json!({}), None).unwrap()).collect();
    assert!(matches!(qmp.begin("stop", json!({}), None), Err(QmpError::Busy { .. })));

    drop(pending);
    let (id, _) = fake.next_command().await.unwrap();
    fake.reply(id).await;
    while qmp.late_replies() == 0 {
        tokio::task::yield_now().await;
    }
    qmp.begin("stop", json!({}), None).expect("a reply makes room");
}

#[tokio::test]
async fn invalid_qmp_closes_connection_and_fails_waiters() {
    let long = format!("\"{}", "x".repeat(3 << 20));
    let unasked = "{\"return\": {}, \"id\": 4711}\n";
    for (sent, reason) in [("\u{0}\u{1}\n", "not QMP"), (long.as_str(), "longer than"), (unasked, "never sent")] {
        let (qmp, mut fake, tasks) = pair().await;
        let mut waiting = qmp.begin("stop", json!({}), None).unwrap();
        let (waited, ()) = tokio::join!(waiting.wait(LONG), fake.send(sent));
        match waited {
            Err(QmpError::Closed { reason: actual, .. }) => assert!(actual.contains(reason), "{actual}"),
            other => panic!("{reason}: {other:?}"),
        }
        assert_eq!(qmp.next_event().await, None);
        tasks.close();
        tokio::time::timeout(LONG, tasks.wait()).await.expect("both tasks end by themselves");
        assert!(matches!(qmp.begin("cont", json!({}), None).map(drop), Err(QmpError::Closed { .. }) | Ok(())));
        assert!(matches!(qmp.execute("cont", json!({}), LONG).await, Err(QmpError::Closed { .. })));
    }
}

#[tokio::test]
async fn qemu_exit_fails_waiters_but_keeps_events() {
    let (qmp, mut fake, _tasks) = pair().await;
    fake.send("{\"event\": \"FROM_THE_FUTURE\", \"data\": {\"x\": 1}}\n{\"event\": \"SHUTDOWN\"}\n").await;
    drop(fake);
    assert!(matches!(qmp.execute("stop", json!({}), LONG).await, Err(QmpError::Closed { .. })));
    assert_eq!(qmp.next_event().await.unwrap().name, "FROM_THE_FUTURE");
    assert_eq!(qmp.next_event().await.unwrap().name, "SHUTDOWN");
    assert_eq!(qmp.next_event().await, None);
}

#[tokio::test]
async fn split_and_batched_lines_are_parsed() {
    let (qmp, mut fake, _tasks) = pair().await;
    for piece in ["{\"event\": ", "\"A\"}\n{\"event\":\"B\"}", "\n{\"ev", "ent\":\"C\"}\n"] {
        fake.send(piece).await;
        tokio::task::yield_now().await;
    }
    for name in ["A", "B", "C"] {
        assert_eq!(qmp.next_event().await.unwrap().name, name);
    }
}

#[tokio::test]
async fn a_descriptor_travels_with_its_command() {
    let (qmp, fake, _tasks) = pair().await;
    let (reading, writing) = rustix::pipe::pipe().unwrap();
    qmp.begin("getfd", json!({ "fdname": "x" }), Some(writing)).unwrap();

    let (_, taken) = fd_passing::receive(fake.lines.get_ref(), &mut [0; 256]).await.unwrap();
    let taken = taken.expect("it came with the first byte");
    rustix::io::write(&taken, b"hello").unwrap();
    let mut read = [0; 5];
    rustix::io::read(&reading, &mut read).unwrap();
    assert_eq!(&read, b"hello");
}
