//! Users from afar: their port, their keys and roles, sessions of browsers, and what is written down about them (safety rule 28).

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use pollux_api::{KeyView, UserRole};
use pollux_trust::Key;
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use crate::cluster::{Cluster, Said, command, port_of, until};

const DENIED: i32 = 13;

/// Somebody on another machine.
struct User(String);

impl Cluster {
    /// Adds a user, and waits until n1 serves them.
    fn user(&self, name: &str, role: &str) -> User {
        let made: KeyView = self.pollux(&["user", "add", name, "--role", role, "-o", "json"]).done().json();
        until("the port to open", || TcpStream::connect(port_of("n1")).map_err(|error| error.to_string()));
        User(made.key)
    }
}

impl User {
    /// The command line, without a socket.
    fn runs_at(&self, nodes: &[&str], words: &str) -> Said {
        let nodes: Vec<String> = nodes.iter().map(|node| port_of(node).to_string()).collect();
        let mut command = command("/nowhere".as_ref(), &words.split(' ').collect::<Vec<_>>());
        command.env("POLLUX_CLUSTER", nodes.join(",")).env("POLLUX_KEY", &self.0);
        Said::by(command)
    }

    fn runs(&self, words: &str) -> Said {
        self.runs_at(&["n1"], words)
    }

    fn bearer(&self) -> String {
        format!("authorization: Bearer {}", self.0)
    }

    /// Begins a request to n1 with exactly these headers. The key only serves to know the node.
    fn opens(&self, request: &str, headers: &[&str]) -> impl Read + use<> {
        let tls = pollux_trust::client_config(self.0.parse::<Key>().unwrap()).unwrap();
        let socket = TcpStream::connect(port_of("n1")).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut stream = StreamOwned::new(ClientConnection::new(tls, "n1".try_into().unwrap()).unwrap(), socket);
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        write!(stream, "{request} HTTP/1.1\r\nhost: n1:7443\r\n{headers}\r\n").unwrap();
        stream
    }

    /// The head of the answer to that.
    fn head(&self, request: &str, headers: &[&str]) -> String {
        head_of(&mut self.opens(request, headers))
    }

    /// All of the answer.
    fn whole(&self, request: &str, headers: &[&str]) -> String {
        let mut answer = String::new();
        self.opens(request, &[headers, &["connection: close"]].concat()).read_to_string(&mut answer).unwrap();
        answer
    }

    fn status(&self, request: &str, headers: &[&str]) -> u16 {
        self.head(request, headers)[9..12].parse().unwrap()
    }

    /// Signs in, and returns the header with the cookie.
    fn signs_in(&self) -> String {
        let head = self.head("POST /v1/session", &[&self.bearer(), OWN_PAGE]);
        let cookie =
            head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap_or_else(|| panic!("{head}"));
        assert!(cookie.starts_with("__Host-") && cookie.ends_with("; Secure; HttpOnly; SameSite=Strict"), "{cookie}");
        format!("cookie: theme=dark; {}", cookie.split(';').next().unwrap())
    }
}

const OWN_PAGE: &str = "origin: https://n1:7443";

fn head_of(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

#[test]
fn the_port_is_open_from_the_first_user_to_the_last_and_outlives_the_authority() {
    let mut cluster = Cluster::of(3);
    assert!(TcpStream::connect(port_of("n1")).is_err());
    assert!(cluster.run("user ports").done().out.contains("shut: the cluster has no users"));

    let root = cluster.user("root", "admin");
    until("n2 to serve", || {
        Some(root.runs_at(&["n2"], "vm list")).filter(|said| said.code == 0).ok_or_else(String::new)
    });
    root.runs("vm create web --kernel vmlinuz").failed(2, &["vmlinuz is a relative path"]);
    let mut plain = TcpStream::connect(port_of("n1")).unwrap();
    plain.write_all(b"GET /v1/vms HTTP/1.1\r\n\r\n").unwrap();
    assert!(head_of(&mut plain).starts_with("HTTP/1.1 400"));

    // Only n1 can sign.
    cluster.stop("n1");
    cluster.stop("n2");
    cluster.start("n2");
    until("n2 to serve again", || {
        let said = root.runs_at(&["n1", "n2"], "user list");
        if said.out.contains("root") { Ok(()) } else { Err(said.err) }
    });

    cluster.on("n2", &["user", "remove", "root"]).done();
    until("the port to shut", || TcpStream::connect(port_of("n2")).err().ok_or_else(String::new));
    root.runs_at(&["n2"], "vm list").failed(5, &["no node answers", "pollux user ports"]);
}

#[test]
fn a_removed_node_does_not_get_the_key() {
    let mut cluster = Cluster::of(4);
    let root = cluster.user("root", "admin");
    until("n4 to serve", || TcpStream::connect(port_of("n4")).map_err(|error| error.to_string()));
    cluster.stop("n4");
    let credential = serde_json::from_slice(&fs::read(cluster.state_of("n4").join("port.json")).unwrap()).unwrap();
    until("n4 to be removed", || {
        let said = cluster.run("node remove n4 --yes");
        if said.code == 0 { Ok(()) } else { Err(said.err) }
    });

    // Its host goes on serving with the old certificate.
    let (tls, listener) =
        (pollux_trust::server_config(&credential).unwrap(), std::net::TcpListener::bind(port_of("n4")).unwrap());
    let (heard, requests) = std::sync::mpsc::sync_channel(64);
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let mut stream = StreamOwned::new(rustls::ServerConnection::new(tls.clone()).unwrap(), socket.unwrap());
            let mut request = [0; 1024];
            let bytes = stream.read(&mut request).unwrap_or(0);
            let _ = heard.send(String::from_utf8_lossy(&request[..bytes]).into_owned());
        }
    });
    let list_at = |nodes: &[&str]| {
        let nodes: Vec<String> = nodes.iter().map(|node| port_of(node).to_string()).collect();
        let mut command = command("/nowhere".as_ref(), &["vm", "list", "--cluster", &nodes.join(",")]);
        command.env("POLLUX_KEY", &root.0).env("XDG_STATE_HOME", cluster.dir());
        Said::by(command)
    };
    let keys_received = || requests.try_iter().filter(|request| request.contains(&root.0)).count();

    list_at(&["n4"]);
    assert!(keys_received() > 0, "the control: this client cannot know of the removal");
    list_at(&["n4", "n1"]).done();
    list_at(&["n4"]).failed(DENIED, &["the key was not sent", "was removed"]);
    assert_eq!(keys_received(), 0);
}

#[test]
fn a_node_without_a_quorum_is_skipped() {
    let cluster = Cluster::of(3);
    let root = cluster.user("root", "admin");
    let exits_with =
        |node, code| Some(root.runs_at(&[node], "vm list")).filter(|said| said.code == code).ok_or_else(String::new);
    until("n2 and n3 to serve", || exits_with("n2", 0).and(exits_with("n3", 0)));
    cluster.run("chaos allow 10m --operator ada --node n3").done();
    cluster.run("chaos inject n3 cut --for 2m").done();
    until("n3 to be cut off", || exits_with("n3", 5)).failed(5, &["no quorum"]);
    until("n2 to have a quorum", || exits_with("n2", 0));

    root.runs_at(&["n3", "n2"], "user add bob --role viewer").done();

    // With no better node it still shows what it knew.
    root.runs_at(&["n3", "n4"], "vm list --stale").done();
}

#[test]
fn each_route_refuses_strangers_and_every_role_below_its_own() {
    let cluster = Cluster::of(1);
    let roles = [UserRole::Viewer, UserRole::Operator, UserRole::Admin];
    let users = roles.map(|role| (role, cluster.user(&role.to_string(), &role.to_string())));
    let recorded = include_str!("roles.txt").lines().filter(|line| !line.starts_with('#'));
    let mut declared: Vec<_> =
        pollux_http::rights().into_iter().filter(|(.., least)| *least < UserRole::Admin).collect();
    declared.sort_by_key(|(method, path, least)| (*least, *path, *method));
    let declared: Vec<String> =
        declared.iter().map(|(method, path, least)| format!("{least} {method} {path}")).collect();
    assert!(
        recorded.eq(&declared),
        "to open a route to more users is a decision; roles.txt would be:\n{}",
        declared.join("\n")
    );

    let requests = pollux_http::rights()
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
    let stranger = &users[0].1;
    for some in requests.chunks(24) {
        let asked: Vec<_> = some.iter().map(|(request, _)| (request, stranger.opens(request, &[]))).collect();
        for (request, mut stream) in asked {
            assert!(head_of(&mut stream).starts_with("HTTP/1.1 401"), "{request}");
        }
    }
    assert_eq!(stranger.status("GET /v1/vms", &[&stranger.bearer()]), 200, "nobody with a key is locked out");
}

#[test]
fn made_up_keys_and_names_count_for_nothing_and_events_name_the_real_user() {
    let cluster = Cluster::of(2);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").done();
    let (ops, root) = (cluster.user("ops", "operator"), cluster.user("root", "admin"));
    let guessed = User(format!("plx_{}{}", "0".repeat(40), &ops.0[44..]));
    guessed.runs("vm list").failed(DENIED, &["does not know this key"]);
    let of_another_cluster = User(format!("{}{}", &ops.0[..44], "0".repeat(32)));
    of_another_cluster.runs("vm list").failed(DENIED, &["the key was not sent"]);
    User("secret".into()).runs("vm list").failed(2, &["POLLUX_KEY", "no key"]);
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

    // The owner of the VM tells the log of a new card, on whichever node the user asks.
    ops.runs("vm nic add web br0").done();
    root.runs("user set ops --role viewer").done();
    ops.runs("vm stop web").failed(DENIED, &["user ops has the role viewer", "--role operator"]);
    let events = cluster.run("events").done().out;
    assert!(events.contains("on br0 now (by ops)") && events.contains("user ops is viewer now (by root)"), "{events}");
}

#[test]
fn an_operator_sends_files_and_names_none_of_a_host() {
    let cluster = Cluster::with_web();
    cluster.pool("n1", "main");
    let (ops, root) = (cluster.user("ops", "operator"), cluster.user("root", "admin"));
    let disk = cluster.dir().join("disk.raw");
    fs::write(&disk, vec![7; 1 << 20]).unwrap();

    for words in
        ["vm create new --kernel /etc/shadow", "vm set web --kernel /etc/shadow", "vm set web --initrd /etc/shadow"]
    {
        ops.runs(words).failed(DENIED, &["needs admin to name a file of a host"]);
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

    ops.runs(&format!("volume import huge --from {path} --format raw --pool n1:main --size 16777215T"))
        .failed(2, &["TiB"]);
    let said = ops.runs(&format!("volume import sent --from {path} --format raw --pool n1:main")).done();
    assert!(said.err.contains("sending") && said.out.contains("from disk.raw and"), "{said:?}");
    ops.runs(&format!("volume import other --from {path} --format qcow2 --pool n1:main")).failed(2, &[": disk.raw"]);
    let back = cluster.dir().join("back.raw");
    ops.runs(&format!("volume export sent --to {}", back.display())).failed(DENIED, &["admin"]);
    root.runs(&format!("volume export sent --to {}", back.display())).done();
    assert!(fs::read(back).unwrap() == fs::read(disk).unwrap());
    assert_eq!(fs::read_dir(cluster.state_of("n1").join("uploads")).unwrap().count(), 0);
    let events: Value = cluster.json("events");
    let made =
        events["events"].as_array().unwrap().iter().find(|it| it["text"].as_str().unwrap().contains("volume sent"));
    assert_eq!(made.unwrap()["user"], "ops", "also for work that outlasts its request");
}

#[track_caller]
fn is_closed(mut console: impl Read, by: &str) {
    let ended = console.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(matches!(ended, Ok(_) | Err(std::io::ErrorKind::UnexpectedEof)), "the console outlasts {by}: {ended:?}");
}

#[test]
fn a_cookie_counts_for_the_nodes_own_page_and_no_longer_than_its_key() {
    let cluster = Cluster::with_web();
    let ops = cluster.user("ops", "operator");
    let cookie = ops.signs_in();
    let start = |headers: &[&str]| ops.status("POST /v1/vms/web/start", &[&[cookie.as_str()], headers].concat());
    assert_eq!((ops.status("GET /v1/vms", &[&cookie]), start(&[OWN_PAGE])), (200, 202));
    for origin in ["https://elsewhere.example", "https://n1:8443", "http://n1:7443", "https://n1:7443.example", "null"]
    {
        assert_eq!(start(&[&format!("origin: {origin}")]), 403, "{origin}");
    }
    assert_eq!(start(&[]), 403, "a browser names the page of each change");
    assert_eq!(ops.status("GET /v1/vms", &[&cookie, "sec-fetch-site: same-site"]), 403);
    let console = ["connection: upgrade", "upgrade: pollux-console", &cookie];
    assert_eq!(ops.status("GET /v1/vms/web/console", &console), 403);
    assert_eq!(ops.status("POST /v1/session", &[&cookie, OWN_PAGE]), 401, "it cannot make the next");

    assert_eq!(ops.status("DELETE /v1/session", &[&cookie, OWN_PAGE]), 200);
    assert_eq!(start(&[OWN_PAGE]), 401);

    let cookie = ops.signs_in();
    let mut console =
        ops.opens("GET /v1/vms/web/console", &["connection: upgrade", "upgrade: pollux-console", &cookie, OWN_PAGE]);
    assert!(head_of(&mut console).starts_with("HTTP/1.1 101"));
    cluster.run("user key ops").done();
    assert_eq!((ops.status("GET /v1/vms", &[&cookie]), ops.status("GET /v1/vms", &[&ops.bearer()])), (401, 401));
    is_closed(console, "a new key");
}

#[test]
fn strangers_get_the_form_and_other_sites_only_a_link_to_the_page() {
    let cluster = Cluster::with_web();
    let ops = cluster.user("ops", "operator");
    let cookie = ops.signs_in();
    let form = ops.whole("GET /vms/web", &[]);
    assert!(form.starts_with("HTTP/1.1 401") && form.contains("id=\"sign-in\""), "{form}");
    assert_eq!(form.split_once("<html").unwrap().1, ops.whole("GET /vms/other", &[]).split_once("<html").unwrap().1);
    let page = ops.whole("GET /vms/web", &[&cookie]);
    assert!(
        page.contains("script-src 'self';") && page.contains("frame-ancestors 'none'") && page.contains("no-store")
    );

    let root = form.split('"').find_map(|word| word.strip_suffix("page.css")).unwrap();
    let library = format!("GET {root}lib/@xterm/xterm/lib/xterm.mjs");
    assert_eq!((ops.status(&format!("GET {root}page.css"), &[]), ops.status(&library, &[])), (200, 401));
    assert_eq!(
        (ops.status(&library, &[&cookie]), ops.status(&format!("GET {root}../../etc/passwd"), &[&cookie])),
        (200, 404)
    );

    let next_door = |into| ops.status("GET /", &[&cookie, "sec-fetch-site: same-site", into]);
    assert_eq!(
        ["sec-fetch-dest: document", "sec-fetch-dest: iframe", "sec-fetch-dest: empty"].map(next_door),
        [200, 403, 403]
    );
    assert_eq!(ops.status("GET /v1/vms", &[&cookie, "sec-fetch-site: same-site", "sec-fetch-dest: document"]), 403);
    assert_eq!(ops.status("POST /vms/web", &[&cookie, OWN_PAGE]), 403);
}

#[test]
fn pages_and_their_sockets_refuse_other_origins_old_cookies_and_made_up_names() {
    let cluster = Cluster::with_web();
    let ops = cluster.user("ops", "operator");
    let (cookie, viewer) = (ops.signs_in(), cluster.user("viewer", "viewer").signs_in());
    let socket = [
        "connection: upgrade",
        "upgrade: websocket",
        "sec-websocket-version: 13",
        "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==",
    ];
    let opens = |path: &str, more: &[&str]| ops.opens(&format!("GET /v1/vms/{path}"), &[&socket, more].concat());
    let status = |path: &str, more: &[&str]| head_of(&mut opens(path, more))[9..12].to_owned();
    let ends_with = |cookie: &str, command: &str| {
        let mut console = opens("web/console", &[cookie, OWN_PAGE]);
        assert!(head_of(&mut console).starts_with("HTTP/1.1 101"));
        cluster.run(command).done();
        is_closed(console, command);
    };

    let signed_out = ops.signs_in();
    assert_eq!(ops.status("DELETE /v1/session", &[&signed_out, OWN_PAGE]), 200);
    let removed = cluster.user("gone", "operator").signs_in();
    ends_with(&removed, "user remove gone");
    let (name, secret) = cookie.split_once('=').unwrap();
    let made_up = format!("{name}={}", secret.chars().rev().collect::<String>());
    let strangers = [signed_out.as_str(), &removed, &made_up, "a: b"];

    for page in ["GET /", "GET /events", "GET /vms/web", "GET /hosts/n1"] {
        assert_eq!(ops.status(page, &[&cookie]), 200, "{page}");
        assert_eq!(strangers.map(|stranger| ops.status(page, &[stranger])), [401; 4], "{page}");
        assert_eq!(ops.status(page, &[&cookie, "origin: https://elsewhere.example"]), 403, "{page}");
    }
    assert_eq!(["GET /vms/other", "GET /hosts/n9"].map(|page| ops.status(page, &[&cookie])), [404; 2]);
    for kind in ["console", "screen"] {
        let path = format!("web/{kind}");
        assert_eq!(strangers.map(|stranger| status(&path, &[stranger, OWN_PAGE])), ["401"; 4], "{kind}");
        for more in [[&cookie, "origin: https://elsewhere.example"], [&cookie, "a: b"], [&viewer, OWN_PAGE]] {
            assert_eq!(status(&path, &more), "403", "{kind} {more:?}");
        }
        assert_eq!(status(&format!("other/{kind}"), &[&cookie, OWN_PAGE]), "404", "{kind}");
    }
    ends_with(&cookie, "user set ops --role viewer");
}

#[test]
fn a_page_offers_what_the_role_may_do_and_shows_text_as_text() {
    let cluster = Cluster::with_web();
    cluster.pool("n1", "main");
    cluster.run("vm stop web --force").done();
    cluster.run("node drain n1 --reason <img/src=x>`<b>` --without web").done();
    let rights = pollux_http::rights();
    let least = |request: &str| {
        let (method, path) = request.split('?').next().unwrap().split_once(' ').unwrap();
        let fits = |route: &str| {
            let (route, path): (Vec<_>, Vec<_>) = (route.split('/').collect(), path.split('/').collect());
            route.len() == path.len()
                && route.iter().zip(path).all(|(known, part)| *known == part || known.starts_with('{'))
        };
        rights
            .iter()
            .find(|route| route.0 == method && fits(route.1))
            .unwrap_or_else(|| panic!("no route for {request}"))
            .2
    };
    let offered = [UserRole::Viewer, UserRole::Operator, UserRole::Admin].map(|role| {
        let user = cluster.user(&role.to_string(), &role.to_string());
        let paths = ["/", "/events", "/vms/web", "/hosts/n1", "/vms/%3Cimg%2Fsrc=x%3E"];
        let pages = paths.map(|path| user.whole(&format!("GET {path}"), &[&user.bearer()]));
        assert!(
            pages[4].starts_with("HTTP/1.1 404") && pages[3..].iter().all(|page| page.contains("&lt;img/src=x&gt;"))
        );
        let all = pages.concat();
        assert!(!all.contains("<img/") && !all.contains("<b>"));
        assert_eq!(all.contains("class=\"stage\""), role > UserRole::Viewer);
        all.split("data-request=\"").skip(1).map(|rest| rest.split('"').next().unwrap().to_owned()).collect::<Vec<_>>()
    });
    let [viewer, operator, admin] = offered;
    let (of_operators, of_admins): (Vec<_>, Vec<_>) = admin.into_iter().partition(|it| least(it) < UserRole::Admin);
    assert!(viewer.is_empty() && of_operators.len() > 3 && of_admins.len() > 2, "{of_operators:?} {of_admins:?}");
    assert_eq!(operator, of_operators);
}
