//! The server refuses a former gateway (safety rule 39).

use std::{future::poll_fn, pin::pin, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use pollux_disk::{BlockBackend as _, DiskError, DiskOp, DiskOpOutput, DiskOpTag, SidecarKind};
use pollux_nfs::{NfsAccess, NfsClient, NfsError};
use tokio::time::timeout;

use crate::server::{BLOCK, Gateway, TestServer, access, claim, client, request, wait_until, write_of};

/// Sends a request, without waiting for its reply.
async fn begin(gateway: &mut Gateway, operation: DiskOp) {
    gateway.replica.submit(DiskOpTag(1), operation);
    let mut done = Vec::new();
    assert!(futures::poll!(poll_fn(|cx| gateway.replica.poll(cx, &mut done))).is_pending());
}

async fn end(gateway: &mut Gateway) -> Result<DiskOpOutput, DiskError> {
    let mut done = Vec::new();
    poll_fn(|cx| gateway.replica.poll(cx, &mut done)).await;
    done.remove(0).result
}

/// Holds an `A` back on its way to the server while a successor writes a `B`. Returns the result of the late write, and
/// the letter on the disk afterwards.
async fn write_late(server: &TestServer, is_unfenced: bool) -> (Result<DiskOpOutput, DiskError>, char) {
    let host = |number| NfsClient::new(NfsAccess { is_unfenced, ..access(number) });
    let mut old = Gateway::try_open(&host(1), 1).await.unwrap();
    old.write(b'1').await.unwrap();

    // The write waits in the kernel, where no check of the client can stop it.
    let connections = || server.run("ss -Hnt state established dport = 2049");
    server.run("nft 'add table inet cut; add chain inet cut out { type filter hook output priority 0; }'");
    for line in connections().lines() {
        let port = line.split_whitespace().nth(2).unwrap().rsplit_once(':').unwrap().1;
        server.run(&format!("nft add rule inet cut out tcp sport {port} drop"));
    }
    begin(&mut old, write_of(b'A')).await;
    let unsent = |line: &str| line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap();
    wait_until("the write to be sent", || connections().lines().any(|line| unsent(line) > BLOCK)).await;

    let mut new = Gateway::try_open(&host(2), 2).await.unwrap();
    assert_eq!(new.letter().await, '1');
    new.write(b'B').await.unwrap();

    server.run("nft delete table inet cut");
    (end(&mut old).await, new.letter().await)
}

#[tokio::test]
async fn nfs_server_refuses_the_late_write_of_a_hung_gateway() {
    let server = TestServer::start().await;

    let (result, letter) = write_late(&server, false).await;

    assert!(matches!(result, Err(DiskError::Io { .. })), "{result:?}");
    assert_eq!(letter, 'B');
}

#[tokio::test]
async fn with_a_client_name_for_each_host_the_late_write_lands() {
    let server = TestServer::start().await;

    let (result, letter) = write_late(&server, true).await;

    assert!(result.is_ok(), "{result:?}");
    assert_eq!(letter, 'A');
}

#[tokio::test]
async fn takeover_waits_for_a_request_that_is_stuck_in_the_server() {
    let server = TestServer::start().await;
    let discard = DiskOp::Trim { offset: 0, bytes: BLOCK as u64, durable: true };
    for (generation, operation) in [(1, write_of(b'A')), (2, discard)] {
        let mut old = Gateway::open(generation).await;
        old.write(b'1').await.unwrap();
        server.run("fsfreeze --freeze root/vms");
        begin(&mut old, operation).await;
        let is_stuck = || server.run("cat /proc/*/task/*/wchan 2> /dev/null; true").contains("percpu_rwsem_wait");
        wait_until("the request to reach the file system", is_stuck).await;

        // With the same claim it has no record to write.
        let mut taking = pin!(Gateway::open(generation));
        assert!(timeout(Duration::from_millis(500), &mut taking).await.is_err(), "the takeover has not waited");
        server.run("fsfreeze --unfreeze root/vms");
        let mut new = taking.await;
        new.write(b'B').await.unwrap();

        let _ = end(&mut old).await;
        assert_eq!(new.letter().await, 'B');
    }
}

#[tokio::test]
async fn former_gateway_changes_no_sidecar_and_does_not_disturb_its_successor() {
    let _server = TestServer::start().await;
    let old = Gateway::open(1).await;
    let mut new = Gateway::open(2).await;

    let late = old.control.replace_sidecar(SidecarKind::ActivityLog, Bytes::from_static(b"A")).await;
    assert_eq!(late, Err(NfsError::SessionLost));
    assert!(old.replica.is_lost());
    assert_eq!(Gateway::try_open(&client(1), 1).await.err(), Some(NfsError::Superseded(claim(2))));

    new.write(b'B').await.unwrap();
    assert_eq!(new.control.read_sidecar(SidecarKind::ActivityLog).await, Ok(None));
}

#[tokio::test]
async fn newest_of_racing_gateways_gets_the_replica_on_nfs() {
    let _server = TestServer::start().await;
    // Each behaves like a daemon: it tries again until it learns that it has been replaced.
    let contend = async |generation| {
        let client = client(generation);
        loop {
            match Gateway::try_open(&client, generation).await {
                Ok(mut gateway) if generation < 4 => while gateway.write(b'A').await.is_ok() {},
                Ok(_) | Err(NfsError::Superseded(_)) => return,
                Err(_) => tokio::time::sleep(Duration::from_millis(fastrand::u64(..50))).await,
            }
        }
    };

    join_all((1..=4).map(contend)).await;

    assert_eq!(Gateway::try_open(&client(3), 3).await.err(), Some(NfsError::Superseded(claim(4))));
    Gateway::open(4).await.write(b'B').await.unwrap();
}

#[tokio::test]
async fn takeover_succeeds_while_the_former_gateway_releases_the_replica() {
    let _server = TestServer::start().await;
    let hosts = [client(1), client(2)];
    let mut rng = fastrand::Rng::with_seed(1);
    let mut old = Gateway::try_open(&hosts[0], 1).await.unwrap();
    for (generation, host) in (2..500).zip(hosts.iter().rev().cycle()) {
        let releasing = async {
            // These requests shift the release against the steps of the takeover.
            for _ in 0..rng.u32(..4) {
                let _ = old.write(b'A').await;
            }
            old.control.release().await
        };
        let (released, new) = tokio::join!(releasing, Gateway::try_open(host, generation));
        released.unwrap();
        old = new.unwrap();
        old.write(b'B').await.unwrap();
    }
}

#[tokio::test]
async fn takeover_of_one_replica_spares_hundreds_on_the_same_connections() {
    let server = TestServer::start().await;
    let host = client(1);
    let names: Vec<String> = (0..300).map(|number| format!("replica-{number}")).collect();
    let opened = join_all(names.iter().map(|name| host.open(request(name, 1)))).await;
    let mut gateways: Vec<Gateway> =
        opened.into_iter().map(Result::unwrap).map(|(replica, control)| Gateway { replica, control }).collect();
    assert_eq!(server.run("ss -Hnt state established dport = 2049").lines().count(), 5);
    assert_eq!(host.list("replica-").await.unwrap().len(), 300);

    client(2).open(request("replica-0", 2)).await.unwrap();

    let written = join_all(gateways.iter_mut().map(|gateway| gateway.write(b'A'))).await;
    assert!(written[0].is_err() && written[1..].iter().all(Result::is_ok));
}
