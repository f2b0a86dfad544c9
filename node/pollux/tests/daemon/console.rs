//! Input and output of a guest's serial console.

use std::time::Duration;

use pollux_api::{
    ErrorKind,
    console::{ConsoleEvent, ConsoleFrame, ConsoleStartPosition},
};

use crate::harness::{TIMEOUT, TestCluster};

#[test]
fn console_is_bidirectional_and_closes_on_shutdown() {
    let mut cluster = TestCluster::with_web();
    let client = cluster.client("n1");
    let refused = cluster.block_on(client.console("wbe", ConsoleStartPosition::Last(10))).err().unwrap();
    assert_eq!(refused.kind, ErrorKind::NotFound, "a refusal is an ordinary answer: {refused:?}");

    let log = cluster.block_on(client.vm_log("web", 0, Duration::ZERO)).unwrap();
    assert_eq!((log.bytes.as_slice(), log.next), (b"ready\n".as_slice(), 6));

    let mut console = cluster.block_on(client.console("web", ConsoleStartPosition::At(log.next))).unwrap();
    let attached = cluster.block_on(console.recv());
    assert_eq!(attached, Some(ConsoleFrame::Event(ConsoleEvent::Attached { node: "n1".into(), others: 0 })));
    // Byte for byte, text or not.
    for (offset, typed, echo) in [(6, &b"hello \xff"[..], &b"HELLO \xff"[..]), (13, b"again", b"AGAIN")] {
        let (more, typed) =
            cluster.block_on(async { tokio::join!(client.vm_log("web", offset, TIMEOUT), console.send_input(typed)) });
        typed.unwrap();
        assert_eq!(more.unwrap().bytes, echo);
        let mut received = cluster.block_on(console.recv());
        if received == Some(ConsoleFrame::Event(ConsoleEvent::Taken { bytes: echo.len() as u64 })) {
            received = cluster.block_on(console.recv());
        }
        assert_eq!(received, Some(ConsoleFrame::Output { at: offset, bytes: echo.to_vec().into() }));
    }
    let from_start = cluster.block_on(client.vm_log("web", 1000, Duration::ZERO)).unwrap();
    assert_eq!(
        from_start.bytes, b"ready\nHELLO \xffAGAIN",
        "an unknown offset belongs to another log, so everything is returned"
    );

    cluster.stop("n1");
    // A daemon that ends does not wait for its consoles.
    while let Some(received) = cluster.block_on(console.recv()) {
        assert!(matches!(received, ConsoleFrame::Event(_)), "{received:?}");
    }
}
