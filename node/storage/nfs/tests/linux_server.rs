//! Runs all other tests against Linux's nfsd, which needs a kernel with that module.

use std::{env, path::Path, process::Command};

#[test]
#[ignore = "boots a host: deploy/test --all"]
fn all_tests_pass_on_linux_nfsd() {
    let kvm_host = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/kvm-host");
    let mut host = Command::new(kvm_host);
    host.args(["--slow", "2"]).arg(env::current_exe().unwrap()).arg("--test-threads=1");

    assert!(host.status().unwrap().success());
}
