//! Remote users: the HTTPS API, keys and roles, browser sessions and the audit trail (safety rule 28).

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use pollux_api::{IssuedUserKeyView, UserRole};
use pollux_auth::ApiKeyWithCaPin;
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use crate::harness::{CliOutput, TestCluster, assert_response, command, https_address, wait_for, wait_until};

pub(crate) const DENIED: i32 = 13;

/// A remote user, by their key.
pub(crate) struct TestRemoteApiUser(pub(crate) String);

impl TestCluster {
    /// Adds a user, and waits until n1 serves them. Flags may follow the role.
    pub(crate) fn add_user(&self, name: &str, role: &str) -> TestRemoteApiUser {
        let created: IssuedUserKeyView = self.run(&format!("user add {name} --role {role} -o json")).success().json();
        wait_for("the port to open", || TcpStream::connect(https_address("n1")).map_err(|error| error.to_string()));
        TestRemoteApiUser(created.key)
    }
}

impl TestRemoteApiUser {
    /// Runs the CLI against these nodes, without a socket.
    fn run_at(&self, nodes: &[&str], words: &str) -> CliOutput {
        let nodes: Vec<String> = nodes.iter().map(|node| https_address(node).to_string()).collect();
        let mut command = command("/nowhere".as_ref(), &words.split(' ').collect::<Vec<_>>());
        command.env("POLLUX_CLUSTER", nodes.join(",")).env("POLLUX_KEY", &self.0);
        CliOutput::capture(command)
    }

    pub(crate) fn run(&self, words: &str) -> CliOutput {
        self.run_at(&["n1"], words)
    }

    pub(crate) fn bearer(&self) -> String {
        format!("authorization: Bearer {}", self.0)
    }

    /// Sends a request to n1 with exactly these headers. The key only serves to verify the node.
    pub(crate) fn send(&self, request: &str, headers: &[&str]) -> impl Read + use<> {
        self.send_to("n1", request, headers, "")
    }

    fn send_to(&self, node: &str, request: &str, headers: &[&str], body: &str) -> impl Read + use<> {
        let tls = pollux_auth::client_config(self.0.parse::<ApiKeyWithCaPin>().unwrap()).unwrap();
        let socket = TcpStream::connect(https_address(node)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut stream = StreamOwned::new(ClientConnection::new(tls, "n1".try_into().unwrap()).unwrap(), socket);
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        write!(stream, "{request} HTTP/1.1\r\nhost: n1:7443\r\n{headers}\r\n{body}").unwrap();
        stream
    }

    /// The full response to a request with this user's key, and a JSON body.
    pub(crate) fn call(&self, request: &str, body: &Value) -> String {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let mut response = String::new();
        let headers = [&self.bearer(), "connection: close", &format!("content-length: {}", body.len())];
        self.send_to("n1", request, &headers, &body).read_to_string(&mut response).unwrap();
        response
    }

    /// The head of the response.
    fn head(&self, request: &str, headers: &[&str]) -> String {
        read_head(&mut self.send(request, headers))
    }

    /// The full response.
    pub(crate) fn response(&self, request: &str, headers: &[&str]) -> String {
        let mut response = String::new();
        self.send(request, &[headers, &["connection: close"]].concat()).read_to_string(&mut response).unwrap();
        response
    }

    pub(crate) fn status(&self, request: &str, headers: &[&str]) -> u16 {
        self.head(request, headers)[9..12].parse().unwrap()
    }

    /// Signs in, and returns the header with the cookie.
    fn sign_in(&self) -> String {
        let head = self.head("POST /v1/session", &[&self.bearer(), SAME_ORIGIN]);
        let cookie =
            head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap_or_else(|| panic!("{head}"));
        assert!(cookie.starts_with("__Host-") && cookie.ends_with("; Secure; HttpOnly; SameSite=Strict"), "{cookie}");
        format!("cookie: theme=dark; {}", cookie.split(';').next().unwrap())
    }
}

const SAME_ORIGIN: &str = "origin: https://n1:7443";

pub(crate) fn read_head(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

#[test]
fn https_is_open_while_users_exist_even_without_ca_node() {
    let mut cluster = TestCluster::new(3);
    assert!(TcpStream::connect(https_address("n1")).is_err());
    assert!(cluster.run("user ports").success().out.contains("closed: the cluster has no users"));

    let root = cluster.add_user("root", "admin");
    wait_until("n2 to serve", || root.run_at(&["n2"], "vm list"), |output| output.code == 0);
    root.run("vm create web --kernel vmlinuz").failed(2, &["vmlinuz is a relative path"]);
    let mut plain = TcpStream::connect(https_address("n1")).unwrap();
    plain.write_all(b"GET /v1/vms HTTP/1.1\r\n\r\n").unwrap();
    assert!(read_head(&mut plain).starts_with("HTTP/1.1 400"));

    // Only n1 can sign.
    cluster.stop("n1");
    cluster.stop("n2");
    cluster.start("n2");
    wait_until("n2 to serve again", || root.run_at(&["n1", "n2"], "user list"), |output| output.out.contains("root"));

    cluster.run_on("n2", "user remove root").success();
    wait_for("the port to close", || TcpStream::connect(https_address("n2")).err().ok_or_else(String::new));
    root.run_at(&["n2"], "vm list").failed(5, &["no node responds", "pollux user ports"]);
}

#[test]
fn a_removed_node_does_not_get_the_key() {
    let mut cluster = TestCluster::new(4);
    let root = cluster.add_user("root", "admin");
    wait_for("n4 to serve", || TcpStream::connect(https_address("n4")).map_err(|error| error.to_string()));
    cluster.stop("n4");
    let credential = serde_json::from_slice(&fs::read(cluster.state_dir("n4").join("port.json")).unwrap()).unwrap();
    cluster.retry("node remove n4 --yes");

    // Its host keeps serving with the old certificate.
    let tls = pollux_auth::server_config(&credential).unwrap();
    let listener = std::net::TcpListener::bind(https_address("n4")).unwrap();
    let (sender, requests) = std::sync::mpsc::sync_channel(64);
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let mut stream = StreamOwned::new(rustls::ServerConnection::new(tls.clone()).unwrap(), socket.unwrap());
            let mut request = [0; 1024];
            let bytes = stream.read(&mut request).unwrap_or(0);
            let _ = sender.send(String::from_utf8_lossy(&request[..bytes]).into_owned());
        }
    });
    let list_at = |nodes: &[&str]| {
        let nodes: Vec<String> = nodes.iter().map(|node| https_address(node).to_string()).collect();
        let mut command = command("/nowhere".as_ref(), &["vm", "list", "--cluster", &nodes.join(",")]);
        command.env("POLLUX_KEY", &root.0).env("XDG_STATE_HOME", cluster.dir());
        CliOutput::capture(command)
    };
    let keys_received = || requests.try_iter().filter(|request| request.contains(&root.0)).count();

    list_at(&["n4"]);
    assert!(keys_received() > 0, "the control: this client cannot know of the removal");
    list_at(&["n4", "n1"]).success();
    list_at(&["n4"]).failed(DENIED, &["the key was not sent", "was removed"]);
    assert_eq!(keys_received(), 0);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_node_without_a_quorum_is_skipped() {
    let cluster = TestCluster::new(3);
    let root = cluster.add_user("root", "admin");
    let exits_with =
        |node, code| Some(root.run_at(&[node], "vm list")).filter(|output| output.code == code).ok_or_else(String::new);
    wait_for("n2 and n3 to serve", || exits_with("n2", 0).and(exits_with("n3", 0)));
    cluster.run("chaos allow 10m --operator ada --node n3").success();
    cluster.run("chaos inject n3 cut --for 2m").success();
    wait_for("n3 to be cut off", || exits_with("n3", 5)).failed(5, &["no quorum"]);
    wait_for("n2 to have a quorum", || exits_with("n2", 0));

    root.run_at(&["n3", "n2"], "user add bob --role viewer").success();

    // With no better node, it still shows its stale state.
    root.run_at(&["n3", "n4"], "vm list --stale").success();
}

#[test]
fn routes_reject_anonymous_and_lower_roles() {
    let cluster = TestCluster::new(1);
    let roles = [UserRole::Viewer, UserRole::Operator, UserRole::Admin];
    let users = roles.map(|role| (role, cluster.add_user(&role.to_string(), &role.to_string())));
    let recorded = include_str!("roles.txt").lines().filter(|line| !line.starts_with('#'));
    let mut declared: Vec<_> =
        pollux_http::required_roles().into_iter().filter(|(.., least)| *least < UserRole::Admin).collect();
    declared.sort_by_key(|(method, path, least)| (*least, *path, *method));
    let declared: Vec<String> =
        declared.iter().map(|(method, path, least)| format!("{least} {method} {path}")).collect();
    assert!(
        recorded.eq(&declared),
        "opening a route to more users must be deliberate; roles.txt would be:\n{}",
        declared.join("\n")
    );

    let requests = pollux_http::required_roles()
        .into_iter()
        .map(|(method, path, least)| (format!("{method} {}", path.replace(['{', '}'], "")), least));
    let requests: Vec<_> = requests.collect();
    for (request, least) in &requests {
        for (role, user) in &users {
            let status = user.status(request, &[&user.bearer()]);
            assert!(status != 401 && (status == 403) == (role < least), "{role}: {request}: {status}");
        }
    }
    // After the first ten, each waits for a second.
    let anonymous = &users[0].1;
    for some in requests.chunks(24) {
        let pending: Vec<_> = some.iter().map(|(request, _)| (request, anonymous.send(request, &[]))).collect();
        for (request, mut stream) in pending {
            assert!(read_head(&mut stream).starts_with("HTTP/1.1 401"), "{request}");
        }
    }
    assert_eq!(anonymous.status("GET /v1/vms", &[&anonymous.bearer()]), 200, "nobody with a key is locked out");
}

#[test]
fn forged_credentials_fail_and_events_name_the_user() {
    let cluster = TestCluster::new(2);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    let ops = cluster.add_user("ops", "operator");
    let root = cluster.add_user("root", "admin");
    let guessed = TestRemoteApiUser(format!("plx_{}{}", "0".repeat(40), &ops.0[44..]));
    guessed.run("vm list").failed(DENIED, &["does not know this key"]);
    let foreign = TestRemoteApiUser(format!("{}{}", &ops.0[..44], "0".repeat(32)));
    foreign.run("vm list").failed(DENIED, &["the key was not sent"]);
    TestRemoteApiUser("secret".into()).run("vm list").failed(2, &["POLLUX_KEY", "not a key"]);
    for header in [
        "authorization: Bearer root",
        "authorization: Basic cm9vdDo=",
        "cookie: __Host-pollux=root",
        "x-forwarded-user: root",
    ] {
        assert_eq!(ops.status("GET /v1/users", &[header]), 401, "{header}");
    }
    for path in ["/v1/vms/../users", "/v1/vms/%2e%2e%2fusers", "//v1/users", "/v1/users/"] {
        assert_eq!(ops.status(&format!("GET {path}"), &[&ops.bearer()]), 404, "{path}");
    }
    assert_eq!(ops.status("HEAD /v1/users", &[&ops.bearer()]), 403);

    // The VM's owner commits the new NIC, whichever node the user contacts.
    ops.run("vm nic add web br0").success();
    root.run("user set ops --role viewer").success();
    ops.run("vm stop web").failed(DENIED, &["user ops has the role viewer", "--role operator"]);
    let events = cluster.run("events").success().out;
    assert!(events.contains("on br0 (by ops)"), "{events}");
    assert!(events.contains("user ops now has the role viewer (by root)"), "{events}");
}

#[test]
fn operator_can_upload_but_not_use_host_paths() {
    let cluster = TestCluster::with_web();
    cluster.pool("n1", "main");
    let ops = cluster.add_user("ops", "operator");
    let root = cluster.add_user("root", "admin");
    let disk = cluster.dir().join("disk.raw");
    fs::write(&disk, vec![7; 1 << 20]).unwrap();

    for words in
        ["vm create new --kernel /etc/shadow", "vm set web --kernel /etc/shadow", "vm set web --initrd /etc/shadow"]
    {
        ops.run(words).failed(DENIED, &["needs admin to use a path on a host"]);
    }
    let path = disk.display();
    for (request, body) in [
        ("/v1/volumes/new/import", format!(r#"{{"path":"{path}","format":"raw","pools":["n1:main"]}}"#)),
        ("/v1/transfers", format!(r#"{{"vm":{{"name":"new"}},"image":{{"path":"{path}"}}}}"#)),
        ("/v1/installations", format!(r#"{{"vm":{{"name":"new"}},"discs":["{path}"]}}"#)),
    ] {
        let sized = format!("content-length: {}\r\n\r\n{body}", body.len());
        assert_eq!(ops.status(&format!("POST {request}"), &[&ops.bearer(), &sized]), 403, "{request}");
    }

    ops.run(&format!("volume import huge --from {path} --format raw --pool n1:main --size 16777215T"))
        .failed(2, &["TiB"]);
    let output = ops.run(&format!("volume import sent --from {path} --format raw --pool n1:main")).success();
    assert!(output.err.contains("sending") && output.out.contains("from disk.raw and"), "{output:?}");
    ops.run(&format!("volume import other --from {path} --format qcow2 --pool n1:main")).failed(2, &[": disk.raw"]);
    let back = cluster.dir().join("back.raw");
    ops.run(&format!("volume export sent --to {}", back.display())).failed(DENIED, &["admin"]);
    root.run(&format!("volume export sent --to {}", back.display())).success();
    assert!(fs::read(back).unwrap() == fs::read(disk).unwrap());
    assert_eq!(fs::read_dir(cluster.state_dir("n1").join("uploads")).unwrap().count(), 0);
    let events: Value = cluster.json("events");
    let created = events["events"]
        .as_array()
        .unwrap()
        .iter()
        .find(|event| event["text"].as_str().unwrap().contains("volume sent"));
    assert_eq!(created.unwrap()["user"], "ops", "also for work that outlasts its request");
}

#[track_caller]
pub(crate) fn assert_closed(mut console: impl Read, by: &str) {
    let ended = console.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(matches!(ended, Ok(_) | Err(std::io::ErrorKind::UnexpectedEof)), "the console outlasts {by}: {ended:?}");
}

#[test]
fn cookie_is_same_origin_and_expires_with_key() {
    let cluster = TestCluster::with_web();
    let ops = cluster.add_user("ops", "operator");
    let cookie = ops.sign_in();
    let start = |headers: &[&str]| ops.status("POST /v1/vms/web/start", &[&[cookie.as_str()], headers].concat());
    assert_eq!((ops.status("GET /v1/vms", &[&cookie]), start(&[SAME_ORIGIN])), (200, 202));
    for origin in ["https://elsewhere.example", "https://n1:8443", "http://n1:7443", "https://n1:7443.example", "null"]
    {
        assert_eq!(start(&[&format!("origin: {origin}")]), 403, "{origin}");
    }
    assert_eq!(start(&[]), 403, "browsers send an Origin with every change");
    assert_eq!(ops.status("GET /v1/vms", &[&cookie, "sec-fetch-site: same-site"]), 403);
    let console = ["connection: upgrade", "upgrade: pollux-console", &cookie];
    assert_eq!(ops.status("GET /v1/vms/web/console", &console), 403);
    assert_eq!(ops.status("POST /v1/session", &[&cookie, SAME_ORIGIN]), 401, "a session cannot create another");

    assert_eq!(ops.status("DELETE /v1/session", &[&cookie, SAME_ORIGIN]), 200);
    assert_eq!(start(&[SAME_ORIGIN]), 401);

    let cookie = ops.sign_in();
    let mut console =
        ops.send("GET /v1/vms/web/console", &["connection: upgrade", "upgrade: pollux-console", &cookie, SAME_ORIGIN]);
    assert!(read_head(&mut console).starts_with("HTTP/1.1 101"));
    cluster.run("user key ops").success();
    assert_eq!((ops.status("GET /v1/vms", &[&cookie]), ops.status("GET /v1/vms", &[&ops.bearer()])), (401, 401));
    assert_closed(console, "a new key");
}

#[test]
fn a_session_serves_all_nodes_and_outlives_the_one_that_began_it() {
    let mut cluster = TestCluster::new(3);
    let ops = cluster.add_user("ops", "operator");
    let cookie = ops.sign_in();
    wait_until("n2 to serve", || ops.run_at(&["n2"], "vm list"), |output| output.code == 0);
    cluster.stop("n1");
    let at_n2 = |request| read_head(&mut ops.send_to("n2", request, &[&cookie, SAME_ORIGIN], ""))[9..12].to_owned();
    wait_until("the session to be accepted", || at_n2("GET /v1/vms"), |status| status == "200");
    assert_eq!((at_n2("DELETE /v1/session"), at_n2("GET /v1/vms")), ("200".into(), "401".into()));
}

#[test]
fn web_ui_requires_login_and_blocks_embedding() {
    let cluster = TestCluster::with_web();
    let ops = cluster.add_user("ops", "operator");
    let cookie = ops.sign_in();
    let form = ops.response("GET /vms/web", &[]);
    assert!(form.starts_with("HTTP/1.1 401") && form.contains("id=\"sign-in\""), "{form}");
    assert_eq!(form.split_once("<html").unwrap().1, ops.response("GET /vms/other", &[]).split_once("<html").unwrap().1);
    let page = ops.response("GET /vms/web", &[&cookie]);
    assert_response(&page, 200, &["script-src 'self';", "frame-ancestors 'none'", "no-store"]);

    let root = form.split('"').find_map(|word| word.strip_suffix("page.css")).unwrap();
    let library = format!("GET {root}lib/@xterm/xterm/lib/xterm.mjs");
    assert_eq!((ops.status(&format!("GET {root}page.css"), &[]), ops.status(&library, &[])), (200, 401));
    assert_eq!(ops.status(&library, &[&cookie]), 200);
    assert_eq!(ops.status(&format!("GET {root}../../etc/passwd"), &[&cookie]), 404);

    let same_site = |destination| ops.status("GET /", &[&cookie, "sec-fetch-site: same-site", destination]);
    let destinations = ["sec-fetch-dest: document", "sec-fetch-dest: iframe", "sec-fetch-dest: empty"];
    assert_eq!(destinations.map(same_site), [200, 403, 403]);
    assert_eq!(ops.status("GET /v1/vms", &[&cookie, "sec-fetch-site: same-site", "sec-fetch-dest: document"]), 403);
    assert_eq!(ops.status("POST /vms/web", &[&cookie, SAME_ORIGIN]), 403);
}

#[test]
fn pages_and_websockets_reject_bad_origins_and_cookies() {
    let cluster = TestCluster::with_web();
    let ops = cluster.add_user("ops", "operator");
    let cookie = ops.sign_in();
    let viewer = cluster.add_user("viewer", "viewer").sign_in();
    let socket = [
        "connection: upgrade",
        "upgrade: websocket",
        "sec-websocket-version: 13",
        "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==",
    ];
    let open = |path: &str, more: &[&str]| ops.send(&format!("GET /v1/vms/{path}"), &[&socket, more].concat());
    let status = |path: &str, more: &[&str]| read_head(&mut open(path, more))[9..12].to_owned();
    let ends_with = |cookie: &str, command: &str| {
        let mut console = open("web/console", &[cookie, SAME_ORIGIN]);
        assert!(read_head(&mut console).starts_with("HTTP/1.1 101"));
        cluster.run(command).success();
        assert_closed(console, command);
    };

    let signed_out = ops.sign_in();
    assert_eq!(ops.status("DELETE /v1/session", &[&signed_out, SAME_ORIGIN]), 200);
    let removed = cluster.add_user("gone", "operator").sign_in();
    ends_with(&removed, "user remove gone");
    let (name, secret) = cookie.split_once('=').unwrap();
    let forged = format!("{name}={}", secret.chars().rev().collect::<String>());
    let bad_cookies = [signed_out.as_str(), &removed, &forged, "a: b"];

    for page in ["GET /", "GET /events", "GET /vms/web", "GET /hosts/n1"] {
        assert_eq!(ops.status(page, &[&cookie]), 200, "{page}");
        assert_eq!(bad_cookies.map(|anonymous| ops.status(page, &[anonymous])), [401; 4], "{page}");
        assert_eq!(ops.status(page, &[&cookie, "origin: https://elsewhere.example"]), 403, "{page}");
    }
    assert_eq!(["GET /vms/other", "GET /hosts/n9"].map(|page| ops.status(page, &[&cookie])), [404; 2]);
    for kind in ["console", "screen"] {
        let path = format!("web/{kind}");
        assert_eq!(bad_cookies.map(|anonymous| status(&path, &[anonymous, SAME_ORIGIN])), ["401"; 4], "{kind}");
        for more in [[&cookie, "origin: https://elsewhere.example"], [&cookie, "a: b"], [&viewer, SAME_ORIGIN]] {
            assert_eq!(status(&path, &more), "403", "{kind} {more:?}");
        }
        assert_eq!(status(&format!("other/{kind}"), &[&cookie, SAME_ORIGIN]), "404", "{kind}");
    }
    ends_with(&cookie, "user set ops --role viewer");
}

#[test]
fn web_ui_respects_roles_and_escapes_text() {
    let cluster = TestCluster::with_web();
    cluster.pool("n1", "main");
    cluster.run("vm stop web --force").success();
    cluster.run("node drain n1 --reason <img/src=x>`<b>` --without web").success();
    let rights = pollux_http::required_roles();
    let least = |request: &str| {
        let (method, path) = request.split('?').next().unwrap().split_once(' ').unwrap();
        let fits = |route: &str| {
            let route: Vec<_> = route.split('/').collect();
            let path: Vec<_> = path.split('/').collect();
            route.len() == path.len()
                && route.iter().zip(path).all(|(known, part)| *known == part || known.starts_with('{'))
        };
        let route = rights.iter().find(|route| route.0 == method && fits(route.1));
        route.unwrap_or_else(|| panic!("no route for {request}")).2
    };
    let offered = [UserRole::Viewer, UserRole::Operator, UserRole::Admin].map(|role| {
        let user = cluster.add_user(&role.to_string(), &role.to_string());
        let paths = ["/", "/events", "/vms/web", "/hosts/n1", "/vms/%3Cimg%2Fsrc=x%3E"];
        let pages = paths.map(|path| user.response(&format!("GET {path}"), &[&user.bearer()]));
        assert!(
            pages[4].starts_with("HTTP/1.1 404") && pages[3..].iter().all(|page| page.contains("&lt;img/src=x&gt;"))
        );
        let all = pages.concat();
        assert!(!all.contains("<img/") && !all.contains("<b>"));
        assert_eq!(all.contains("class=\"stage\""), role > UserRole::Viewer);
        all.split("data-request=\"").skip(1).map(|rest| rest.split('"').next().unwrap().to_owned()).collect::<Vec<_>>()
    });
    let [viewer, operator, admin] = offered;
    let (for_operators, for_admins): (Vec<_>, Vec<_>) =
        admin.into_iter().partition(|request| least(request) < UserRole::Admin);
    assert!(viewer.is_empty() && for_operators.len() > 3 && for_admins.len() > 2, "{for_operators:?} {for_admins:?}");
    assert_eq!(operator, for_operators);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_client_waits_for_a_free_connection() {
    let cluster = TestCluster::new(1);
    let admin = cluster.add_user("root", "admin");
    admin.run("vm list").success();
    let address = crate::harness::https_address("n1");
    let held: Vec<_> = (0..32).map(|_| std::net::TcpStream::connect(address).unwrap()).collect();
    crate::harness::wait_until("a closed connection", || is_closed_at_once(address), |closed| *closed);

    // The node frees them when their handshakes time out.
    admin.run("vm list").success();
    drop(held);
}

fn is_closed_at_once(address: std::net::SocketAddr) -> bool {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(1))).unwrap();
    stream.read(&mut [0]).is_ok_and(|bytes| bytes == 0)
}
