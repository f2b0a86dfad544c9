//! A gateway outlasts its server's restarts and leases.

use std::time::Duration;

use pollux_nfs::NfsError;
use tokio::time::timeout;

use crate::server::{Gateway, ServerSettings, TestServer, client, request};

#[tokio::test]
async fn gateway_does_not_wait_for_the_grace_period() {
    let mut server = TestServer::start().await;
    let host = client(1);
    host.create_marker().await.unwrap();
    assert_eq!(host.is_in_grace_period().await, Ok(false));
    // It never comes back, so the server waits for it.
    client(2).open(request("abandoned", 1)).await.unwrap();
    let mut gateway = Gateway::try_open(&host, 1).await.unwrap();
    gateway.write(b'A').await.unwrap();

    server.crash();
    gateway.control.keep_alive().await;
    assert!(gateway.write(b'B').await.is_err());
    server.boot().await;

    let mut gateway = Gateway::try_open(&host, 1).await.unwrap();
    assert_eq!(gateway.letter().await, 'A');
    gateway.write(b'C').await.unwrap();
    assert_eq!(host.open(request("new", 1)).await.err(), Some(NfsError::GracePeriod));
    assert_eq!(host.is_in_grace_period().await, Ok(true));
}

#[tokio::test]
async fn idle_gateway_keeps_its_lease() {
    const LEASE_SECONDS: u32 = 10;
    let _server = TestServer::start_with(ServerSettings { lease_seconds: LEASE_SECONDS, ..Default::default() }).await;
    let mut gateway = Gateway::open(1).await;
    let host = client(2);
    let _silent = host.open(request("silent", 1)).await.unwrap();

    // The control: the server has given the silent client's file away.
    while let Err(error) = host.inspect("silent.raw").await {
        assert_eq!(error, NfsError::InUse("silent.raw".into()));
        assert!(timeout(Duration::from_secs(4), gateway.control.keep_alive()).await.is_err(), "the session was lost");
    }

    assert_eq!(host.inspect("the-disk.raw").await.err(), Some(NfsError::InUse("the-disk.raw".into())));
    gateway.write(b'A').await.unwrap();
}
