//! Notifications, sent to a real mail server and to an HTTP server.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    process::{Child, Command},
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
use pollux_api::{NotificationKind, NotificationMessage};

use crate::{
    harness::{TestCluster, address, shell, wait_until},
    rebuild::wait_replicas,
};

/// aiosmtpd, which stores its mail in a maildir.
struct MailServer {
    process: Child,
    maildir: PathBuf,
}

impl MailServer {
    fn start(listen: SocketAddr, maildir: PathBuf) -> Self {
        Self::with_options(listen, maildir, &[])
    }

    /// It has a self-signed certificate, and takes mail only after STARTTLS.
    fn with_starttls(listen: SocketAddr, dir: &std::path::Path) -> Self {
        let pem = dir.join("relay.pem").display().to_string();
        let create = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=relay";
        let created = Command::new("openssl").args(create.split(' ')).args(["-keyout", &pem, "-out", &pem]).output();
        assert!(created.unwrap().status.success());
        Self::with_options(listen, dir.join("mail"), &["--tlscert", &pem, "--tlskey", &pem])
    }

    fn with_options(listen: SocketAddr, maildir: PathBuf, options: &[&str]) -> Self {
        let mut command = Command::new("/usr/bin/python3");
        command
            .env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/daemon"))
            .env("PYTHONDONTWRITEBYTECODE", "1");
        command.args([
            "-m",
            "aiosmtpd",
            "--nosetuid",
            "--listen",
            &listen.to_string(),
            "--class",
            "picky_mailbox.PickyMailbox",
        ]);
        let server = Self { process: command.args(options).arg(&maildir).spawn().unwrap(), maildir };
        wait_until("the mail server", || TcpStream::connect(listen), Result::is_ok).unwrap();
        server
    }

    /// All mail as one text, without the line breaks of quoted-printable.
    fn received(&self) -> String {
        let files = fs::read_dir(self.maildir.join("new")).unwrap();
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap().replace("=\n", "")).collect()
    }
}

impl Drop for MailServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Serves a webhook at `/hook?token=secret`, and collects its messages. With `&small` it takes only 2 KiB.
pub(crate) fn serve_webhook() -> (SocketAddr, Arc<Mutex<Vec<NotificationMessage>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let messages = Arc::<Mutex<Vec<_>>>::default();
    let collected = messages.clone();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<String> =
                (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let mut body =
                vec![0; head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap()];
            stream.read_exact(&mut body).unwrap();
            if head[0].contains("&small") && body.len() > 2_048 {
                write!(stream.get_mut(), "HTTP/1.1 413 Content Too Large\r\n\r\n").unwrap();
                continue;
            }
            let is_known = head[0].starts_with("POST /hook?token=secret");
            collected.lock().extend(is_known.then(|| serde_json::from_slice(&body).unwrap()));
            write!(stream.get_mut(), "HTTP/1.1 {}\r\n\r\n", if is_known { "204 No Content" } else { "404 Not Found" })
                .unwrap();
        }
    });
    (address, messages)
}

#[test]
fn mail_is_not_sent_unencrypted_after_starttls_has_failed() {
    let cluster = TestCluster::new(1);
    let listener = TcpListener::bind(address(9)).unwrap();
    cluster.run(&format!("notify add ops --mail ops@example.org --smtp {}", address(9))).success();
    let sending = cluster.spawn("notify test ops");

    let (mut server, _) = listener.accept().unwrap();
    write!(server, "220 relay\r\n").unwrap();
    let mut commands = BufReader::new(server.try_clone().unwrap()).lines().map_while(Result::ok);
    for reply in ["250-relay\r\n250 STARTTLS", "454 no certificate"] {
        commands.next().unwrap();
        write!(server, "{reply}\r\n").unwrap();
    }
    let next = commands.next();
    assert!(next.as_ref().is_none_or(|command| command == "QUIT"), "{next:?}");
    drop((commands, server));
    sending.join().unwrap().failed(4, &["offers STARTTLS, which fails", "smtp://"]);
}

#[test]
fn mail_is_encrypted_if_the_server_offers_that() {
    let cluster = TestCluster::new(1);
    let smtp = address(9);
    let server = MailServer::with_starttls(smtp, cluster.dir());
    for (name, scheme) in [("bare", ""), ("plain", "smtp://"), ("strict", "starttls://")] {
        cluster.run(&format!("notify add {name} --mail {name}@example.org --smtp {scheme}{smtp}")).success();
    }
    cluster.run("notify test bare").success();
    assert!(server.received().contains("X-RcptTo: bare@example.org"));
    cluster.run("notify test plain").failed(4, &["STARTTLS"]);
    cluster.run("notify test strict").failed(4, &["certificate"]);
}

#[test]
fn channels_are_checked_and_keep_their_secrets() {
    let cluster = TestCluster::new(1);
    let webhook = serve_webhook().0;
    let smtp = address(9);
    let server = MailServer::start(smtp, cluster.dir().join("mail"));
    cluster.run(&format!("notify add ops --mail ops@example.org,oncall@example.org --smtp {smtp}")).success();
    cluster.run("notify test ops").success();
    assert!(server.received().contains("X-RcptTo: ops@example.org, oncall@example.org"), "{}", server.received());

    // This server offers no STARTTLS, so it must not get the password.
    let password = cluster.dir().join("password");
    fs::write(&password, "\u{feff}secret\r\n").unwrap();
    let login = format!("--smtp-user ops --smtp-password-file {}", password.display());
    cluster.run(&format!("notify add tls --mail ops@example.org --smtp {smtp} {login}")).success();
    cluster.run("notify test tls").failed(4, &["STARTTLS"]);
    cluster
        .run(&format!("notify add plain --mail ops@example.org --smtp smtp://{smtp} {login}"))
        .failed(2, &["unencrypted"]);
    cluster.run(&format!("notify add chat --webhook http://{webhook}/wrong/secret")).success();
    let failed = cluster.run("notify test chat").failed(4, &["404"]).err;
    let shown =
        ["notify list -o json", "events", "cluster show"].map(|words| cluster.run(words).success().out).concat();
    assert!(!(failed + &shown).contains("secret"), "{shown}");
    let files_with_url = shell(&cluster.state_dir("n1"), "grep -rl wrong/secret . | xargs dirname | sort -u");
    assert_eq!(files_with_url.trim(), "./secrets");

    cluster.run(&format!("notify add ops --mail ops@example.org --smtp {smtp}")).failed(4, &["taken"]);
    cluster.run(&format!("notify add other --mail ops --smtp {smtp}")).failed(2, &["not a mail address"]);
    cluster.run("notify remove opps").failed(3, &["ops"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn failures_are_reported_once_by_a_new_leader_and_without_a_quorum() {
    let mut cluster = TestCluster::led_by_n1(3);
    let (webhook, messages) = serve_webhook();
    let smtp = address(9);
    let server = MailServer::start(smtp, cluster.dir().join("mail"));
    cluster.run(&format!("notify add ops --mail ops@example.org --smtp {smtp}")).success();
    cluster.run(&format!("notify add chat --webhook http://{webhook}/hook?token=secret")).success();
    cluster.wait_json("cluster status", |status| status["may_lose"] == 1);
    let reports = |key: &str| -> Vec<NotificationKind> {
        let messages = messages.lock();
        messages
            .iter()
            .flat_map(|message| &message.items)
            .filter(|item| item.problem.as_deref() == Some(key))
            .map(|item| item.kind)
            .collect()
    };

    cluster.stop("n1");
    wait_until("the mail", || server.received(), |mail| mail.contains("problem: node n1 is down"));
    wait_until("the webhook", || reports("node_down/n1"), |kinds| !kinds.is_empty());
    cluster.stop("n2");
    wait_until("the alert", || reports("no_quorum/n3"), |kinds| !kinds.is_empty());
    cluster.start("n1");
    cluster.start("n2");
    for key in ["no_quorum/n3", "node_down/n1"] {
        let kinds = wait_until("the end", || reports(key), |kinds| kinds.len() > 1);
        assert_eq!(kinds, [NotificationKind::Problem, NotificationKind::Resolved], "{key}");
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn difficult_servers_get_each_event_once() {
    let mut cluster = TestCluster::new(3);
    cluster.add_pools("fast");
    let (webhook, messages) = serve_webhook();
    let smtp = address(9);
    let server = MailServer::start(smtp, cluster.dir().join("mail"));
    for number in 0..6 {
        cluster.run(&format!("volume create v{number} --size 1M --pool n2:fast --pool n1:fast")).success();
    }
    cluster.run(&format!("notify add ops --mail unknown@example.org,slow@example.org --smtp {smtp}")).success();
    cluster.run(&format!("notify add chat --webhook http://{webhook}/hook?token=secret&small")).success();
    cluster.run("notify test ops").failed(4, &["rejected unknown@example.org", "other recipients"]);
    cluster.run("cluster set --rebuild-after 10s").success();

    // The host that got the URL is the one that fails.
    cluster.stop("n1");
    // A message is due only some seconds after the last of its events.
    wait_replicas(&cluster, "n2", "v5", &["n2", "n3"]);
    let events = || -> Vec<u64> {
        messages.lock().iter().flat_map(|message| &message.items).filter_map(|item| item.event).collect()
    };
    wait_until("the messages about the rebuilds", events, |events| events.len() >= 12);
    assert!(events().is_sorted_by(|earlier, later| earlier < later), "{:?}", events());

    let channels = || cluster.json_on("n2", "notify list");
    wait_until("the failure", channels, |all| all[1]["failure"].to_string().contains("unknown@example.org"));
    wait_until("the mail", || server.received(), |mail| mail.contains("cannot deliver"));
    let mail = server.received();
    assert_eq!(mail.matches("Z  problem: node n1 is down").count(), 1, "{mail}");
}
