//! The API, through the typed client and as raw HTTP.

use std::{
    fs,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    time::{Duration, Instant},
};

use pollux_api::{
    BODY_BYTES_MAX, CreateVm, Desired, ErrorCode, ErrorKind, ListQuery, StartVm, StopVm, TakeBack,
    VmOwnershipPhaseView, VmRunStateView, WAIT_MS_MAX,
};
use pollux_http::client::ResponseStaleness;

use crate::harness::{TestCluster, assert_response, reason, wait_for, wait_until};

/// Far longer than anything here takes, and shorter than the longest wait.
const POLL_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX / 2);

fn vm(name: &str) -> CreateVm {
    let request = format!(r#"{{"name":"{name}","kernel":"/boot/vmlinuz","start":false}}"#);
    serde_json::from_str(&request).unwrap()
}

/// The code and subjects in an HTTP response.
fn reason_in(response: &str) -> String {
    reason(response.split_once("\r\n\r\n").unwrap().1)
}

#[test]
fn vm_lifecycle_works_through_the_api() {
    let cluster = TestCluster::new(1);
    let client = cluster.client("n1");

    let created = cluster.block_on(client.create_vm(&vm("web"))).unwrap();
    assert_eq!(
        (created.phase, created.desired, created.memory_mib),
        (VmOwnershipPhaseView::Stopped, Desired::Stopped, 256)
    );
    let first = cluster.block_on(client.vm_after("web", None, POLL_TIMEOUT)).unwrap();
    assert_eq!(first.view.phase, VmOwnershipPhaseView::Stopped, "the first poll returns immediately");
    let quiet = cluster.block_on(client.vm_after("web", Some(&first), Duration::from_millis(50))).unwrap();
    assert_eq!(quiet, first, "nothing changed");

    let start = Instant::now();
    let starts = StartVm::default();
    let (mut seen, started) = cluster.block_on(async {
        tokio::join!(client.vm_after("web", Some(&first), POLL_TIMEOUT), client.start_vm("web", &starts))
    });
    assert_eq!(started.unwrap().desired, Desired::Running);
    while seen.as_ref().unwrap().view.runtime != VmRunStateView::Running {
        let last = seen.unwrap();
        seen = cluster.block_on(client.vm_after("web", Some(&last), POLL_TIMEOUT));
        assert_ne!(seen.as_ref().unwrap(), &last, "a long poll returns on a change");
    }
    assert!(start.elapsed() < POLL_TIMEOUT);
    assert_eq!(cluster.block_on(client.vms()).unwrap(), [seen.unwrap().view]);

    let takes_back = TakeBack { operator: "me".into(), generation: 77 };
    assert_eq!(cluster.block_on(client.take_back_vm("web", &takes_back)).unwrap_err().kind, ErrorKind::Conflict);
    let running = cluster.block_on(client.delete_vm("web")).unwrap_err();
    assert_eq!((running.kind, running.code), (ErrorKind::Conflict, ErrorCode::InvalidVmState));
    assert_eq!(running.subjects.vms, ["web"]);
    assert_eq!(cluster.block_on(client.create_vm(&vm("web"))).unwrap_err().code, ErrorCode::AlreadyExists);
    cluster.block_on(client.stop_vm("web", &StopVm { force: true })).unwrap();
    wait_until(
        "the VM to stop",
        || cluster.block_on(client.vm("web")).unwrap(),
        |vm| vm.phase == VmOwnershipPhaseView::Stopped,
    );
    cluster.block_on(client.delete_vm("web")).unwrap();
    assert_eq!(cluster.block_on(client.vm("web")).unwrap_err().kind, ErrorKind::NotFound);
}

#[test]
fn bad_requests_get_specific_errors() {
    let cluster = TestCluster::new(1);
    for (head, body, status, message) in [
        ("POST /v1/vms", r#"{"name":"web","kernel":"/k","cores":2}"#, 400, "unknown field `cores`"),
        ("POST /v1/vms", r#"{"name":"web","kernel":"/k","vcpus":65}"#, 400, "vcpus"),
        ("GET /v2/vms", "", 404, "version 1 of the API"),
        ("DELETE /v1/cluster", "", 400, "does not support DELETE"),
        ("GET /v1/vms/web?wait=5", "", 400, "unknown field `wait`"),
        ("GET /v1/vms/web", "", 404, "web"),
        ("GET /v1/vms/web/console", "", 400, "Upgrade: pollux-console"),
    ] {
        assert_response(&cluster.raw(head, body), status, &[message]);
    }
    for (head, expected) in [
        ("DELETE /v1/cluster", "invalid_argument"),
        ("GET /v2/vms", "route_not_found"),
        ("GET /v1/vms/web", "vm_not_found vms=web"),
        ("GET /v1/nodes/n9", "node_not_found nodes=n9"),
        ("GET /v1/volumes/data", "volume_not_found volumes=data"),
        ("DELETE /v1/pools/n1:fast", "pool_not_found pools=n1:fast"),
    ] {
        assert_eq!(reason_in(&cluster.raw(head, "")), expected, "{head}");
    }

    let client = cluster.client("n1");
    let long = CreateVm { append: "x".repeat(BODY_BYTES_MAX), ..vm("web") };
    assert_eq!(cluster.block_on(client.create_vm(&long)).unwrap_err().kind, ErrorKind::Invalid);
    assert!(cluster.block_on(client.vms()).unwrap().is_empty(), "no VM was created");

    // A name cannot become another path.
    for name in ["../cluster", "web?wait_ms=1", "a b", "ä", "%2e%2e", ".", ""] {
        let error = cluster.block_on(client.vm(name)).unwrap_err();
        assert_eq!(error.kind, ErrorKind::NotFound, "{name}: {error:?}");
    }
    assert!(cluster.block_on(client.vm("a b")).unwrap_err().message.contains("a b"));
}

#[test]
fn delete_ignores_unknown_query_parameters() {
    let cluster = TestCluster::new(1);
    ["fast", "slow"].iter().for_each(|pool| drop(cluster.pool("n1", pool)));
    cluster.run("volume create logs --size 1M --pool n1:fast --pool n1:slow").success();
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    cluster.run("vm create web --kernel /boot/vmlinuz --nic br0,mac=52:54:00:00:00:0a --no-start").success();
    for path in ["vms/web/nics/52:54:00:00:00:0a", "vms/web", "volumes/logs/replicas/n1:slow", "pools/n1:slow"] {
        let response = cluster.raw(&format!("DELETE /v1/{path}?_=1700000000&force=true"), "");
        assert!(response.starts_with("HTTP/1.1 20"), "{path}: {response}");
    }

    let delete = |query: &str, body: &str| cluster.raw(&format!("DELETE /v1/volumes/data?_=1700000000{query}"), body);
    assert_response(&delete("", ""), 400, &["lacks the volume's expected generation"]);
    let stale = delete("", r#"{"generation":99}"#);
    assert_response(&stale, 409, &[]);
    assert_eq!(reason_in(&stale), "concurrent_modification volumes=data");
    assert_eq!(reason_in(&cluster.raw("DELETE /v1/pools/n1:fast", "")), "pool_in_use pools=n1:fast");
    // The body overrides the query.
    let seen = format!(r#"{{"generation":{}}}"#, cluster.json("volume show data")["generation"]);
    assert_response(&delete("&generation=99", &seen), 200, &[]);
    assert_eq!(cluster.json("volume list")[0]["name"], "logs");
}

#[test]
fn metrics_port_serves_only_prometheus_metrics() {
    let cluster = TestCluster::new(1);
    // A single-node cluster is healthy before its daemon has examined the host.
    wait_until("its versions", || cluster.scrape("GET /metrics"), |metrics| metrics.contains("\npollux_build_info{"));
    for metrics in [cluster.scrape("GET /metrics"), cluster.raw("GET /metrics", "")] {
        assert_response(&metrics, 200, &["\npollux_build_info{", "content-type: text/plain; version=0.0.4"]);
    }
    for head in ["GET /v1/vms", "GET /v1/vms/web/console"] {
        assert_response(&cluster.scrape(head), 404, &["only /metrics"]);
    }
}

#[test]
fn socket_is_restricted_and_removed_on_exit() {
    let mut cluster = TestCluster::with_web();
    let socket = cluster.socket("n1");
    let meta = fs::symlink_metadata(&socket).unwrap();
    assert!(meta.file_type().is_socket());
    assert_eq!(meta.permissions().mode() & 0o777, 0o660);
    let beside = fs::read_dir(cluster.dir()).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(beside.collect::<std::collections::BTreeSet<_>>().len(), 2, "only the state directory is beside it");

    // A pending long poll does not block the shutdown.
    let client = cluster.client("n1");
    let first = cluster.block_on(client.vm_after("web", None, POLL_TIMEOUT)).unwrap();
    let waits = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(client.vm_after("web", Some(&first), POLL_TIMEOUT))
    });
    let start = Instant::now();
    cluster.stop("n1");
    assert!(start.elapsed() < POLL_TIMEOUT);
    // It either gets the current state, or the daemon is gone.
    let _ = waits.join().unwrap();
    assert!(!socket.exists());
}

#[test]
fn events_long_poll_from_a_cursor() {
    let cluster = TestCluster::with_web();
    let client = cluster.client("n1");
    let first = cluster.block_on(client.events(None, Duration::ZERO)).unwrap();
    assert!(first.cursor > 0 && !first.events.is_empty(), "{first:?}");

    let (next, stopped) = cluster.block_on(async {
        tokio::join!(client.events(Some(first.cursor), POLL_TIMEOUT), client.stop_vm("web", &StopVm { force: true }))
    });
    stopped.unwrap();
    let next = next.unwrap();
    assert!(next.cursor > first.cursor && next.missed == 0 && !next.events.is_empty(), "{next:?}");

    let unknown = cluster.block_on(client.events(Some(next.cursor + 1000), POLL_TIMEOUT)).unwrap_err();
    assert_eq!(unknown.kind, ErrorKind::Conflict, "a cursor of another cluster");
}

#[test]
fn lists_are_filtered_and_paged() {
    let cluster = TestCluster::new(2);
    cluster.add_pools("main");
    for (name, node) in [("web-1", "n2"), ("web-2", "n2"), ("db", "n2"), ("web-3", "n1")] {
        cluster.run(&format!("volume create {name}-data --size 1M --pool {node}:main")).success();
        cluster.run(&format!("vm create {name} --kernel /boot/vmlinuz --node {node} --wait")).success();
    }
    assert_eq!(cluster.names("vm list --node n2 --name WEB"), ["web-1", "web-2"]);
    assert_eq!(cluster.names("volume list --node n1"), ["web-3-data"]);
    cluster.run("vm list --node n9").failed(3, &["no node called n9"]);

    let client = cluster.client("n1");
    let page = |start_after: Option<&str>| {
        let query =
            ListQuery { start_after: start_after.map(Into::into), limit: 3.try_into().ok(), ..ListQuery::default() };
        let vms = cluster.block_on(client.list_vms(&query)).unwrap();
        assert!(
            vms.iter().all(|vm| vm.runtime == VmRunStateView::Running),
            "each node reports all of its VMs: {vms:?}"
        );
        vms.into_iter().map(|vm| vm.name).collect::<Vec<_>>()
    };
    assert_eq!(page(None), ["db", "web-1", "web-2"]);
    assert_eq!(page(Some("web-2")), ["web-3"]);
    assert_response(&cluster.raw("GET /v1/vms?limit=0", ""), 400, &["limit"]);

    let events = cluster.raw("GET /v1/events?vm=db&limit=1", "");
    assert!(events.matches("\"number\"").count() == 1 && events.contains("\"vm\":\"db\""), "{events}");
}

#[test]
fn only_stale_reads_work_without_quorum() {
    let mut cluster = TestCluster::new(3);
    let client = cluster.client("n1");
    cluster.block_on(client.create_vm(&vm("web"))).unwrap();
    cluster.stop("n2");
    cluster.stop("n3");

    let refused = cluster.block_on(client.vms()).unwrap_err();
    assert_eq!((refused.kind, refused.code), (ErrorKind::Unavailable, ErrorCode::NoQuorum));
    assert_eq!(refused.subjects.nodes, ["n1"]);
    let stale = client.clone().stale();
    assert_eq!(cluster.block_on(stale.vms()).unwrap().len(), 1);
    assert!(matches!(stale.age(), Some(ResponseStaleness::Ms(_))), "{:?}", stale.age());
    assert_eq!(client.age(), None);
    cluster.run("vm list").failed(5, &["no quorum", "--stale"]);
    assert!(cluster.run("vm list --stale").success().out.contains("web"));
    let aged = cluster.json("vm show web --stale");
    assert!(aged["age_ms"].is_u64(), "{aged}");

    cluster.start("n2");
    wait_for("a quorum", || cluster.block_on(client.vms()).map_err(|error| error.to_string()));
}
