//! A repository on MinIO, on loopback, through the CLI.

use std::{
    fs,
    net::TcpListener,
    process::{Child, Command, Stdio},
};

use crate::harness::{TestCluster, wait_until};

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn locked_backup_is_restored_after_an_attacker_has_deleted_it() {
    let (cluster, data) = (TestCluster::with_pool(), tempfile::tempdir().unwrap());
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut minio = Command::new(crate::harness::tool("minio"));
    minio.args(["server", "--quiet", "--address", &address]).arg(data.path().join("data")).stdout(Stdio::null());
    minio.env_clear().env("HOME", data.path()).envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
    let _server =
        Server(minio.envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", "only-for-tests")]).spawn().unwrap());
    let mut create = Command::new("curl");
    create.args(["--silent", "--fail", "--noproxy", "*", "--request", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
    create.args(["--user", "tester:only-for-tests", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    create.args(["--header", "x-amz-bucket-object-lock-enabled: true", &format!("http://{address}/backups")]);
    wait_until("a bucket", || create.output().unwrap().status, |status| status.success());

    let content = cluster.vm_with_disk("web", "");
    let (credentials, sheet) = (cluster.dir().join("s3.env"), cluster.dir().join("sheet"));
    let place = format!("s3:http://{address}/backups --credentials {}", credentials.display());
    fs::write(&credentials, "AWS_ACCESS_KEY_ID=tester\nAWS_SECRET_ACCESS_KEY=wrong\n").unwrap();
    cluster.run(&format!("repo add vault {place} --lock 1d")).failed(5, &["repository vault"]);
    fs::write(&credentials, "export AWS_ACCESS_KEY_ID=tester\r\nexport AWS_SECRET_ACCESS_KEY=\"only-for-tests\"\r\n")
        .unwrap();
    fs::write(&sheet, cluster.run(&format!("repo add vault {place} --lock 1d")).success().out).unwrap();
    let made = cluster.json("backup create web");
    assert!(cluster.json("repo list")[0]["locked_until"].as_u64() > made["ended"].as_u64().map(|now| now + 86_000_000));

    let now = || String::from_utf8(Command::new("date").args(["-u", "+%FT%TZ"]).output().unwrap().stdout).unwrap();
    let before = now();
    wait_until("the next second", now, |now| *now != before);
    cluster.run(&format!("backup delete web --id {} --yes", made["backup"].as_str().unwrap())).success();
    cluster.run("backup restore web --as copy").failed(3, &["no backup of VM web"]);
    cluster.run(&format!("repo add old {place} --key {} --as-of {}", sheet.display(), before.trim())).success();
    cluster.run("backup restore web --from old --as copy").success();
    assert!(cluster.volume_content("copy") == content);
}
