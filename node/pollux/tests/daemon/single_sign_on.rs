//! Sign-in at a real OpenID provider, with `curl` as the browser.

use std::{
    net::TcpStream,
    process::{Command, Stdio},
};

use crate::harness::{TestCluster, https_address, shell, tool, wait_for};

#[test]
#[ignore = "downloads the provider: deploy/test --all"]
fn groups_of_the_provider_get_their_roles() {
    let cluster = TestCluster::new(1);
    for (name, tag) in [("web", "shop"), ("payroll", "hr")] {
        cluster.run(&format!("vm create {name} --kernel /boot/vmlinuz --tag {tag}")).success();
    }
    let dir = cluster.dir().display();
    let node = https_address("n1");
    let address = https_address("n2");
    let certificate = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=provider -keyout provider.key -out provider.pem \
         -addext subjectAltName=IP:{} -addext basicConstraints=critical,CA:FALSE; printf 'p@ss word:1\\r\\n' > secret",
        address.ip()
    );
    shell(cluster.dir(), &certificate);
    let mut provider = Command::new("node");
    provider.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/daemon/oidc_provider.mjs")).arg(tool("oidc-provider"));
    provider.args([format!("https://{address}"), format!("https://{node}/sso/callback")]);
    let mut provider = provider.current_dir(cluster.dir()).stdin(Stdio::piped()).spawn().unwrap();
    wait_for("the provider", || TcpStream::connect(address).map_err(|error| error.to_string()));

    let set = |flags: &str| {
        cluster.run(&format!("sso set https://{address}/ --client-id pollux --client-secret-file {dir}/secret {flags}"))
    };
    set("").failed(2, &["user with a key"]);
    let root = cluster.add_user("root", "admin");
    set("").failed(4, &["cannot reach the provider", "certificate"]);
    set(&format!("--ca-file {dir}/provider.pem --scopes profile,groups")).success();
    let again = cluster.json(&format!("sso set https://{address} --client-id pollux"));
    assert_eq!(again["provider"]["scopes"], serde_json::json!(["profile", "groups"]));
    cluster.run("sso grant shop-team --role operator --tag shop --all-networks").success();
    cluster.run("sso grant staff --role viewer").success();
    assert!(!cluster.json("sso show").to_string().contains("p@ss"));

    std::fs::write(cluster.dir().join("node.pem"), cluster.run("user certificate").success().out).unwrap();
    shell(cluster.dir(), "cat node.pem provider.pem > all.pem");
    let curl = |jar: &str, rest: &str| {
        shell(cluster.dir(), &format!("curl -sS --noproxy '*' --cacert all.pem -b {jar} -c {jar} {rest}"))
    };
    let sign_in = |jar: &str, user: &str| {
        curl(jar, &format!("-L -H 'test-user: {user}' -w '\\n%{{url_effective}}' https://{node}/sso/start"))
    };
    let vms = |jar: &str| curl(jar, &format!("https://{node}/v1/vms"));

    assert!(curl("nobody", &format!("https://{node}/")).contains("/sso/start"));
    let signed_in = sign_in("ann", "ann@example.org staff shop-team");
    assert!(vms("ann").contains("web") && !vms("ann").contains("payroll"), "{signed_in}");
    assert_eq!(cluster.names("user list"), ["ann@example.org@sso", "root"]);
    assert!(
        sign_in("bob", "bob guests").contains("the provider has sent guests") && vms("bob").contains("unauthenticated")
    );
    assert!(sign_in("other", "ann@example.org staff").contains("another account"));
    cluster.run("user key ann@example.org@sso").failed(2, &["no key"]);

    // A response is good for one browser only.
    curl("eve", &format!("https://{node}/sso/start"));
    assert!(curl("eve", &format!("'{}'", signed_in.lines().last().unwrap())).contains("another attempt"));
    assert!(vms("eve").contains("unauthenticated"));

    set("--groups-claim email --scopes profile,email").success();
    cluster.run("sso grant boss@example.org --role admin").success();
    assert!(sign_in("boss", "boss@example.org").contains("has not verified the address"));
    set("--groups-claim groups --scopes profile,groups").success();
    sign_in("ann", "ann@example.org staff shop-team");
    let without_groups = "-H 'test-user: ann@example.org' -H 'test-account: ann@example.org staff shop-team'";
    curl("ann-at-home", &format!("-L {without_groups} https://{node}/sso/start"));
    assert!(vms("ann").contains("unauthenticated"), "the provider has taken her out of all groups");
    sign_in("ann-again", "ann@example.org staff shop-team");

    drop(provider.stdin.take());
    provider.wait().unwrap();
    assert!(sign_in("late", "zoe staff").contains("cannot reach the provider") && vms("ann-again").contains("web"));
    root.run("sso revoke shop-team").success();
    assert!(vms("ann-again").contains("unauthenticated"));
}
