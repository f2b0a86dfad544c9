//! Ceph refuses a former gateway (safety rule 39).

use std::{collections::BTreeMap, fs, future::poll_fn};

use futures::future::join_all;
use pollux_disk::{BlockBackend as _, DiskError, DiskOpOutput, DiskOpTag, SidecarKind};
use pollux_rbd::RbdError;
use rustix::{io::Errno, process::Signal};

use crate::ceph::{Gateway, IMAGE, TestCeph, claim, signal, wait_until, write_of};

/// Sends a write, without waiting for its reply.
async fn begin_write(gateway: &mut Gateway, letter: u8) {
    gateway.replica.submit(DiskOpTag(1), write_of(letter));
    let mut done = Vec::new();
    assert!(futures::poll!(poll_fn(|cx| gateway.replica.poll(cx, &mut done))).is_pending());
}

async fn end_write(gateway: &mut Gateway) -> Result<DiskOpOutput, DiskError> {
    let mut done = Vec::new();
    poll_fn(|cx| gateway.replica.poll(cx, &mut done)).await;
    done.remove(0).result
}

/// Freezes a gateway with an `A` on its way to Ceph, and has a successor write a `B`. Returns both.
async fn take_over_from_hung_gateway(ceph: &TestCeph) -> (Gateway, Gateway) {
    let mut old = ceph.open(1).await;
    old.write(b'1').await.unwrap();
    // The write waits in the kernel, where no check of the worker can stop it.
    ceph.run("nft add table inet cut ; add chain inet cut out { type filter hook output priority 0 ; }");
    for port in connections(ceph, old.pid).keys() {
        ceph.run(&format!("nft add rule inet cut out tcp sport {port} drop"));
    }
    begin_write(&mut old, b'A').await;
    wait_until("the write to be sent", || connections(ceph, old.pid).values().any(|unsent| *unsent > 4096)).await;
    signal(old.pid, Signal::STOP);

    let mut new = ceph.open(2).await;
    assert_eq!(new.letter().await, '1');
    new.write(b'B').await.unwrap();
    (old, new)
}

fn thaw(ceph: &TestCeph, gateway: &Gateway) {
    ceph.run("nft delete table inet cut");
    signal(gateway.pid, Signal::CONT);
}

async fn assert_late_write_is_refused(ceph: &TestCeph) {
    let (mut old, mut new) = take_over_from_hung_gateway(ceph).await;

    thaw(ceph, &old);

    end_write(&mut old).await.unwrap_err();
    assert_eq!(new.letter().await, 'B');
    new.control.release().await.unwrap();
}

/// The local ports of a process's connections, each with its unacknowledged bytes.
fn connections(ceph: &TestCeph, pid: u32) -> BTreeMap<u16, u64> {
    let mut found = BTreeMap::new();
    for line in ceph.run("ss -Hntp").lines().filter(|line| line.contains(&format!("pid={pid},"))) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        found.insert(fields[3].rsplit_once(':').unwrap().1.parse().unwrap(), fields[2].parse().unwrap());
    }
    found
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn ceph_refuses_the_late_write_of_a_hung_gateway() {
    let ceph = TestCeph::start().await;
    let (mut old, mut new) = take_over_from_hung_gateway(&ceph).await;

    thaw(&ceph, &old);

    let refusal = end_write(&mut old).await.unwrap_err();
    assert!(matches!(refusal, DiskError::Io { source: Errno::SHUTDOWN, .. }), "{refusal}");
    assert!(old.replica.is_lost());
    assert_eq!(old.control.replace_sidecar(SidecarKind::ActivityLog, b"A").await, Err(RbdError::Blocklisted));
    assert_eq!(new.letter().await, 'B');
    let [(_, until)] = &ceph.blocklist()[..] else { panic!("one client is blocklisted") };
    let this_year: u32 = ceph.run("date +%Y").trim().parse().unwrap();
    assert!(until[..4].parse::<u32>().unwrap() >= this_year + 9, "{until}");
}

/// Negative control: this is what the expiry of an entry would do.
#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn without_the_blocklist_the_late_write_of_a_hung_gateway_lands() {
    let ceph = TestCeph::start().await;
    let (mut old, mut new) = take_over_from_hung_gateway(&ceph).await;
    let (address, _) = ceph.blocklist().remove(0);
    ceph.run(&format!("ceph osd blocklist rm {address}"));
    // A new client brings the OSD up to date.
    ceph.run("rbd ls vms");

    thaw(&ceph, &old);

    let _ = end_write(&mut old).await;
    assert_eq!(new.letter().await, 'A');
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn released_replica_changes_hands_without_blocklisting() {
    let ceph = TestCeph::start().await;
    for (generation, letter) in (1..).zip(b'A'..=b'E') {
        let mut gateway = ceph.open(generation).await;
        gateway.write(letter).await.unwrap();
        gateway.control.release().await.unwrap();
        wait_until("the worker to end", || !fs::exists(format!("/proc/{}/fd/0", gateway.pid)).unwrap()).await;
    }

    assert_eq!(ceph.try_open(4).await.err(), Some(RbdError::Superseded(claim(5))));
    let mut gateway = ceph.open(5).await;
    assert_eq!(ceph.try_open(4).await.err(), Some(RbdError::Superseded(claim(5))));
    assert_eq!(gateway.letter().await, 'E');
    gateway.write(b'F').await.expect("a stale claim disturbs nobody");
    assert_eq!(ceph.blocklist(), []);
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn newest_of_racing_gateways_gets_the_replica() {
    let ceph = TestCeph::start().await;
    for round in 0..5 {
        let generations = (1..=4).map(|number| round * 4 + number);
        let mut gateways = join_all(generations.map(|generation| ceph.try_open(generation))).await;

        let mut newest = gateways.pop().unwrap().unwrap();
        newest.write(b'N').await.unwrap();
        for mut older in gateways.into_iter().flatten() {
            older.write(b'O').await.unwrap_err();
        }
        assert_eq!(newest.letter().await, 'N');
    }
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn gateway_with_a_write_in_a_hung_ceph_is_not_released() {
    let ceph = TestCeph::start().await;
    let mut old = ceph.open(1).await;
    signal(ceph.osd_pid(), Signal::STOP);
    begin_write(&mut old, b'A').await;
    let unread = || {
        ceph.run("ss -Hnt")
            .lines()
            .map(|line| line.split_whitespace().nth(1).unwrap().to_owned())
            .any(|bytes| bytes != "0")
    };
    wait_until("the write to reach the OSD", unread).await;

    let refusal = old.control.clone().release().await.unwrap_err();

    assert!(matches!(refusal, RbdError::InvalidRequest(_)), "{refusal}");
    end_write(&mut old).await.unwrap_err();
    assert!(old.replica.is_lost());
    signal(ceph.osd_pid(), Signal::CONT);
    ceph.open(1).await.write(b'B').await.unwrap();
    assert_eq!(ceph.blocklist().len(), 1);
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn image_without_the_lock_feature_is_fenced_too() {
    let ceph = TestCeph::start().await;
    ceph.run(&format!("rbd feature disable vms/{IMAGE} exclusive-lock"));
    assert_late_write_is_refused(&ceph).await;
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn gateway_that_another_tool_has_blocklisted_for_an_hour_is_not_fenced() {
    let ceph = TestCeph::start().await;
    let mut old = ceph.open(1).await;
    ceph.remove_lock();
    old.write(b'A').await.unwrap_err();
    assert!(old.replica.is_lost());

    let refusal = ceph.try_open(2).await.err();

    let Some(RbdError::ShortBlocklisting { client, .. }) = refusal else { panic!("{refusal:?}") };
    ceph.run(&format!("ceph osd blocklist rm {client}"));
    ceph.open(2).await.write(b'B').await.unwrap();
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn fence_holds_over_ipv6() {
    assert_late_write_is_refused(&TestCeph::start_at("[::1]", "[v2:[::1]:3300]").await).await;
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn fence_holds_with_monitors_of_the_old_protocol() {
    assert_late_write_is_refused(&TestCeph::start_at("127.0.0.1", "[v1:127.0.0.1:6789]").await).await;
}
