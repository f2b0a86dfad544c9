//! A pool that cannot work, or a replica that is damaged, gets an error that says why.

use std::{fs::File, os::unix::fs::FileExt as _};

use pollux_disk::DiskError;
use pollux_nfs::{NfsAccess, NfsClient, NfsError, NfsOpenRequest};
use rustix::io::Errno;

use crate::server::{BLOCK, Gateway, REPLICA, ServerSettings, TestServer, access, claim, client, request, wait_until};

#[tokio::test]
async fn wrong_address_or_path_is_named() {
    let _server = TestServer::start().await;
    let probe = async |access| NfsClient::new(access).probe().await.unwrap_err();

    let closed_port = NfsAccess { server: "127.0.0.1:2050".parse().unwrap(), ..access(1) };
    assert_eq!(probe(closed_port).await, NfsError::Unreachable(Errno::CONNREFUSED));
    for path in ["/srv/vms", "/vms/missing"] {
        assert_eq!(probe(NfsAccess { path: path.into(), ..access(1) }).await, NfsError::NoSuchDirectory(path.into()));
    }
}

#[tokio::test]
async fn server_without_sessions_is_refused() {
    let _server = TestServer::start_with(ServerSettings { minor_version: 0, ..ServerSettings::default() }).await;

    assert_eq!(client(1).probe().await, Err(NfsError::UnsupportedVersion));
}

#[tokio::test]
async fn squashed_root_needs_the_owner_of_the_directory() {
    let server = TestServer::start_with(ServerSettings { squashes_root: true, ..ServerSettings::default() }).await;
    server.run("mkdir root/vms/own && chown 107:108 root/vms/own");
    let as_user = |uid, gid| NfsClient::new(NfsAccess { path: "/vms/own".into(), uid, gid, ..access(uid.into()) });

    let refused = as_user(0, 0).open(request("first", 1)).await.unwrap_err();
    assert_eq!(refused, NfsError::Forbidden("create first.raw".into()));

    Gateway::try_open(&as_user(107, 108), 1).await.unwrap().write(b'A').await.unwrap();
    assert_eq!(server.run("stat -c '%u %g %a' root/vms/own/the-disk.raw").trim(), "107 108 600");
}

#[tokio::test]
async fn missing_or_truncated_file_does_not_pass_for_an_empty_one() {
    let server = TestServer::start().await;
    let missing = client(1).open(NfsOpenRequest { creates: false, ..request(REPLICA, 1) }).await.unwrap_err();
    assert_eq!(missing, NfsError::NoSuchFile("the-disk.raw".into()));
    assert_eq!(server.run("ls root/vms"), "");

    let mut gateway = Gateway::open(1).await;
    server.run("truncate -s 512 root/vms/the-disk.raw");
    let read = pollux_disk::read(&mut gateway.replica, 0, 4096).await;
    assert!(matches!(read, Err(DiskError::Io { source: Errno::NODATA, .. })), "{read:?}");
}

#[tokio::test]
async fn gateway_record_survives_damage_to_one_copy() {
    let server = TestServer::start().await;
    Gateway::open(2).await;
    let damage = |copy: usize| {
        let file = File::options().write(true).open(server.file("the-disk.meta")).unwrap();
        file.write_all_at(b"rot", (copy * BLOCK + 20) as u64).unwrap();
    };

    damage(0);
    assert_eq!(Gateway::try_open(&client(1), 1).await.err(), Some(NfsError::Superseded(claim(2))));
    // This repairs it.
    Gateway::open(2).await;
    damage(1);
    assert_eq!(Gateway::try_open(&client(1), 1).await.err(), Some(NfsError::Superseded(claim(2))));

    damage(0);
    assert_eq!(Gateway::try_open(&client(3), 3).await.err(), Some(NfsError::Damaged("the-disk.meta".into())));
}

#[tokio::test]
async fn closed_connections_free_their_reserved_ports() {
    let server = TestServer::start().await;
    for _ in 0..50 {
        client(1).probe().await.unwrap();
    }
    wait_until("the sockets to be closed", || server.run("ss -Htn dport = :2049").is_empty()).await;
    assert_eq!(server.run("ss -Htan dport = :2049"), "");
}
