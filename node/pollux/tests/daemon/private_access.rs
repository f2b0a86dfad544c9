//! What the command line leaves open to other users of its machine, and what a browser is asked to trust.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::MetadataExt as _,
    process::Stdio,
};

use crate::harness::{TestCluster, command, https_address, shell};

#[test]
fn support_bundle_and_raft_log_are_private() {
    let cluster = TestCluster::new(1);
    let bundle = cluster.dir().join("bundle.tar.gz");
    cluster.run(&format!("debug bundle --out {}", bundle.display())).success();

    let modes = [bundle, cluster.state_dir("n1").join("log")].map(|path| fs::metadata(path).unwrap().mode() & 0o777);
    assert_eq!(modes, [0o600, 0o700]);
}

#[test]
fn screen_on_a_port_offers_viewers_no_way_in_but_the_password() {
    const VNC_AUTHENTICATION: u8 = 2;
    let cluster = TestCluster::new(1);
    cluster.run("vm create web --kernel /boot/vmlinuz --screen --no-start").success();
    let mut screen = command(&cluster.socket("n1"), &["vm", "screen", "web", "--port", "0"]);
    let mut screen = screen.stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(screen.stderr.take().unwrap()).lines().map(Result::unwrap);

    let offer = notes.next().unwrap();
    let address = offer.split([' ', ';']).find(|word| word.starts_with("127.0.0.1:")).unwrap();
    let mut viewer = TcpStream::connect(address).unwrap();
    let mut version = [0; 12];
    let mut security_types = [0; 2];
    viewer.read_exact(&mut version).unwrap();
    viewer.write_all(&version).unwrap();
    viewer.read_exact(&mut security_types).unwrap();
    screen.kill().unwrap();
    screen.wait().unwrap();

    assert_eq!(security_types, [1, VNC_AUTHENTICATION]);
    assert!(notes.any(|note| note.contains("the password")));
}

#[test]
fn exported_ca_has_name_constraints_and_vouches_for_the_hosts() {
    let cluster = TestCluster::new(1);
    let root = cluster.add_user("root", "admin");
    fs::write(cluster.dir().join("cluster.pem"), root.run("user certificate").success().out).unwrap();

    let text = shell(cluster.dir(), "openssl x509 -in cluster.pem -noout -text");
    assert!(text.contains("Name Constraints: critical") && text.contains("DNS:n1"), "{text}");
    let request = format!("-H 'Authorization: Bearer {}' https://{}/v1/vms", root.0, https_address("n1"));
    assert_eq!(shell(cluster.dir(), &format!("curl -sS --noproxy '*' --cacert cluster.pem {request}")).trim(), "[]");
}
