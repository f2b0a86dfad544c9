//! Wrong credentials, other programs and unsafe settings are refused by name.

use std::{fs, process::Stdio};

use pollux_rbd::{CephAccess, CephKey, RbdError, RbdWorker};

use crate::ceph::{IMAGE, SIZE, TestCeph, claim, wait_until, worker_command};

async fn connect(access: CephAccess) -> Result<RbdWorker, RbdError> {
    RbdWorker::start(worker_command(), access).await
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn wrong_access_is_explained_without_the_key() {
    let ceph = TestCeph::start().await;
    let valid = || ceph.access.clone();
    let other_key = CephKey(ceph.run("ceph-authtool keyring --print-key -n client.no-blocklist").trim().to_owned());

    assert_eq!(connect(CephAccess { key: other_key.clone(), ..valid() }).await.err(), Some(RbdError::Unauthenticated));
    assert_eq!(connect(CephAccess { user: "nobody".into(), ..valid() }).await.err(), Some(RbdError::Unauthenticated));
    assert_eq!(connect(CephAccess { pool: "other".into(), ..valid() }).await.err(), Some(RbdError::NoSuchPool));
    let monitors = "127.0.0.1:3301".into();
    assert_eq!(connect(CephAccess { monitors, ..valid() }).await.err(), Some(RbdError::Unreachable));
    assert_eq!(ceph.worker().await.create(IMAGE, SIZE).await, Err(RbdError::ImageExists));

    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = worker_command();
    command.stderr(log.reopen().unwrap());
    let mistyped = CephAccess { key: CephKey("secret!".into()), ..valid() };
    let refusal = RbdWorker::start(command, mistyped.clone()).await.unwrap_err();
    let printed = format!("{refusal} {mistyped:?} {}", fs::read_to_string(log.path()).unwrap());
    assert!(!printed.contains("secret"), "{printed}");

    let mut old = ceph.open(1).await;
    let unprivileged = connect(CephAccess { user: "no-blocklist".into(), key: other_key, ..valid() }).await.unwrap();
    let refusal = unprivileged.open(IMAGE, claim(2)).await.unwrap_err();
    assert_eq!(refusal, RbdError::Forbidden("blocklist the former gateway".into()));
    old.write(b'A').await.expect("it is still the only gateway");
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn other_programs_and_gateways_keep_out_of_each_others_image() {
    let ceph = TestCeph::start().await;
    let write = format!("rbd bench vms/{IMAGE} --io-type write --io-threads 1 --io-total");
    let mut writer = ceph.command(&format!("{write} 1T")).stdout(Stdio::null()).spawn().unwrap();
    wait_until("the writer's lock", || !ceph.run(&format!("rbd lock list vms/{IMAGE}")).is_empty()).await;

    assert!(matches!(ceph.try_open(1).await.err(), Some(RbdError::ForeignLock(_))));
    assert!(writer.try_wait().unwrap().is_none() && ceph.blocklist().is_empty(), "the writer is not disturbed");
    writer.kill().unwrap();
    writer.wait().unwrap();
    assert!(matches!(ceph.try_open(1).await.err(), Some(RbdError::ForeignLock(_))), "its host may only hang");

    ceph.remove_lock();
    let mut gateway = ceph.open(1).await;
    gateway.write(b'G').await.unwrap();

    assert!(!ceph.try_run(&format!("{write} 4K")).status.success());
    assert_eq!(gateway.letter().await, 'G');
    gateway.write(b'H').await.expect("it has kept the lock");

    gateway.control.release().await.unwrap();
    ceph.run(&format!("rbd lock add vms/{IMAGE} backup"));
    assert!(matches!(ceph.try_open(2).await.err(), Some(RbdError::ForeignLock(_))));
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn cache_that_a_pool_or_image_turns_on_is_refused() {
    let ceph = TestCeph::start().await;
    let refusal = RbdError::UnsafeSetting { name: "rbd_cache".into(), found: "true".into(), required: "false".into() };
    for (level, name) in [("pool", "vms".to_owned()), ("image", format!("vms/{IMAGE}"))] {
        ceph.run(&format!("rbd config {level} set {name} rbd_cache true"));
        assert_eq!(ceph.try_open(1).await.err(), Some(refusal.clone()), "{level}");
        ceph.run(&format!("rbd config {level} remove {name} rbd_cache"));
    }

    ceph.run("ceph config set client rbd_cache true");
    ceph.try_open(1).await.expect("the worker's own settings take precedence");
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn image_with_an_object_map_is_refused() {
    let ceph = TestCeph::start().await;
    ceph.run(&format!("rbd feature enable vms/{IMAGE} object-map"));

    assert_eq!(ceph.try_open(1).await.err(), Some(RbdError::UnsafeFeature("object-map".into())));

    ceph.run(&format!("rbd feature disable vms/{IMAGE} object-map"));
    ceph.open(1).await;
}
