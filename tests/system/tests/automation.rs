//! The Ansible collection and the Terraform provider, with the real tools: create, no change, drift, destroy.

mod random_changes;

use std::{fs, path::PathBuf, process::Command};

use pollux_system_tests::{TestCluster, guest_image::repository, wait_until};
use serde_json::{Value, json};

/// A cluster, and a directory with a disk image and the files of `tests/fixtures/automation`.
struct Workplace {
    cluster: TestCluster,
    dir: PathBuf,
}

impl Workplace {
    fn new() -> Self {
        let cluster = TestCluster::start(1);
        let _ = cluster.reflink_pool("n1");
        let dir = cluster.dir("n1").join("automation");
        fs::create_dir(&dir).unwrap();
        let this = Self { cluster, dir };
        this.succeed("cp -r $REPOSITORY/tests/fixtures/automation/. . && qemu-img create -q -f qcow2 base.qcow2 8M");
        this
    }

    /// The exit code and the output of a shell command.
    fn run(&self, script: &str) -> (i32, String) {
        let programs = TestCluster::current_binary().parent().unwrap().display().to_string();
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("exec 2>&1; PATH={programs}:$PATH; {script}")]).current_dir(&self.dir);
        bash.env("REPOSITORY", repository())
            .env("POLLUX_SOCKET", self.cluster.api("n1").0.socket())
            .env("LC_ALL", "C.UTF-8");
        let output = bash.output().unwrap();
        (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    #[track_caller]
    fn succeed(&self, script: &str) -> String {
        let (code, output) = self.run(script);
        assert_eq!(code, 0, "{script}: {output}");
        output
    }

    /// Sets up OpenTofu with the provider, and returns the command that runs it.
    fn install_tofu(&self) -> String {
        let tofu = self.succeed("$REPOSITORY/deploy/tool tofu").lines().last().unwrap().to_owned();
        let programs = TestCluster::current_binary().parent().unwrap().to_owned();
        let overrides =
            format!("provider_installation {{\n dev_overrides {{ \"local/pollux/pollux\" = {programs:?} }}\n}}");
        fs::write(self.dir.join("tofurc"), overrides).unwrap();
        format!("TF_CLI_CONFIG_FILE=tofurc TF_CLI_ARGS=-no-color {tofu}")
    }

    /// Adds a user, and returns the beginning of a command that runs with their key.
    fn remote_user(&self, arguments: &str) -> String {
        let user = self.json(&format!("user add {arguments}"));
        let key = user["key"].as_str().unwrap();
        let daemon = self.cluster.daemon_pid("n1");
        let prefix =
            format!("nsenter --net --target {daemon} env -u POLLUX_SOCKET POLLUX_CLUSTER=127.0.0.1 POLLUX_KEY={key}");
        wait_until("the HTTPS port", || self.run(&format!("{prefix} pollux vm list")), |(code, _)| *code == 0);
        prefix
    }

    fn json(&self, command: &str) -> Value {
        self.cluster.run("n1", command).json()
    }

    #[track_caller]
    fn assert_as_declared(&self) {
        let web = self.json("vm show web");
        assert_eq!(
            (&web["tags"], &web["notes"], &web["desired"]),
            (&json!(["shop"]), &json!("Zoë's \"shop\""), &json!("running"))
        );
        assert!(web["memory_mib"] == 64 && web["nics"][0]["mtu"] == 1400, "{web}");
        assert!(web["disks"].as_array().unwrap().iter().any(|disk| disk["volume"] == "data"), "{web}");
    }

    #[track_caller]
    fn assert_empty(&self) {
        assert_eq!(
            ["vm list", "volume list", "image list"].map(|list| self.json(list)),
            [json!([]), json!([]), json!([])]
        );
    }
}

const DRIFT: &str =
    "pollux vm stop web --force && pollux vm set web --add-tag stray --memory 96M && pollux volume detach data";

#[test]
#[ignore = "slow: deploy/test --all"]
fn ansible_manages_vms_and_lists_them() {
    let place = Workplace::new();
    let ansible = |command: &str| {
        place.succeed(&format!("export ANSIBLE_HOME=$PWD/home ANSIBLE_REMOTE_TEMP=$PWD/tmp; {command}"))
    };
    let changed = |arguments: &str| {
        let output = ansible(&format!("ansible-playbook {arguments}"));
        output.split("changed=").last().unwrap().split_whitespace().next().unwrap().parse::<u32>().unwrap()
    };
    ansible(
        "ansible-galaxy collection install $REPOSITORY/deploy/ansible && ansible-doc pollux.cluster.{vm,volume,image,snapshot}",
    );

    assert_eq!((changed("create.yml"), changed("create.yml")), (4, 0));
    place.assert_as_declared();
    place.succeed("pollux vm set web --notes '{{ 6 * 7 }}'");
    assert!(ansible("ansible -i pollux.yml tag_shop -m debug -a 'msg={{pollux_vm.notes}}'").contains("{{ 6 * 7 }}"));

    place.succeed("pollux vm create localhost --kernel /boot/vmlinuz --no-start --tag human.res");
    place.succeed("pollux vm set web --add-tag human-res");
    let hosts = |pattern: &str| {
        ansible(&format!("ansible -i pollux.yml {pattern} --list-hosts 2> /dev/null | tail -n +2 | xargs"))
    };
    assert_eq!([hosts("tag_human_res"), hosts("tag_human_2e_res")], ["web\n", "vm_localhost\n"]);
    place.succeed("pollux vm delete localhost --yes");

    place.succeed(DRIFT);
    assert_eq!((changed("--check create.yml"), changed("create.yml"), changed("create.yml")), (1, 1, 0));

    place.succeed("pollux snapshot create --volume data partial");
    let output = ansible("ansible localhost -m pollux.cluster.snapshot -a 'vm=web name=partial' 2>&1");
    assert!(output.contains("snapshot partial lacks web"), "{output}");
    place.succeed("pollux snapshot delete --volume data partial --yes");
    place.assert_as_declared();
    assert_eq!((changed("destroy.yml"), changed("destroy.yml")), (4, 0));
    place.assert_empty();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn opentofu_manages_and_imports_vms() {
    let place = Workplace::new();
    let program = place.install_tofu();
    let provider = TestCluster::current_binary().with_file_name("terraform-provider-pollux");
    let tofu = |arguments: &str| format!("{program} {arguments}");
    let apply = tofu("apply -auto-approve -no-color");
    let plan = tofu("plan -detailed-exitcode -no-color");

    // Other users of the machine must not be able to connect, and so act with the key.
    let start = format!("exec 3< <(TF_PLUGIN_MAGIC_COOKIE=1 TMPDIR=$PWD exec {})", provider.display());
    let look = "IFS='|' read -r _ _ kind path _ <&3; echo $kind $(stat -c %a ${path%/*}); kill $!";
    assert_eq!(place.succeed(&format!("{start}; {look}")), "unix 700\n");

    place.succeed(&apply);
    place.assert_as_declared();
    place.succeed(&plan);

    place.succeed(DRIFT);
    let (code, drift) = place.run(&plan);
    assert!(
        code == 2 && drift.contains("96 -> 64") && drift.contains("0 to add, 1 to change, 0 to destroy"),
        "{drift}"
    );
    place.succeed(&apply);
    place.assert_as_declared();
    place.succeed(&plan);

    place.succeed(&tofu("state rm pollux_volume.data pollux_image.base"));
    assert!(place.run(&apply).1.contains("volume data exists already"));
    place.succeed(&format!("{} && {}", tofu("import pollux_volume.data data"), tofu("import pollux_image.base base")));
    assert!(place.succeed(&apply).contains(" 0 added"));

    place.succeed("pollux vm stop web --force && pollux volume detach data && pollux vm delete web --volumes --yes");
    assert!(place.succeed(&apply).contains(" 1 added"));

    // This guest has no system that would release the disk.
    place.succeed("pollux vm stop web --force");
    place.succeed("sed -i -e '/^resource \"pollux_volume\"/,/^}/d' -e 's/pollux_volume.data.name//' main.tf");
    assert!(place.succeed(&apply).contains("0 added, 1 changed, 1 destroyed"));
    place.succeed(&tofu("destroy -auto-approve"));
    place.assert_empty();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn opentofu_destroys_no_vm_that_it_could_not_create_again() {
    let place = Workplace::new();
    let apply = format!("{} apply -auto-approve", place.install_tofu());
    let edit = |script: &str| place.succeed(&format!("sed -i '{script}' main.tf"));
    let web_id = || place.json("vm show web")["id"].clone();
    let refused = |reason: &str| {
        let before = web_id();
        let (code, output) = place.run(&apply);
        assert!(code == 1 && output.contains(reason), "{output}");
        assert_eq!(web_id(), before);
    };
    edit(r"s/#cloud-config/&\\n# ${pollux_volume.data.serial}/; s/running .*/running = false/");
    place.succeed(&apply);
    let first = web_id();

    edit(r"s/size_gib = 1/size_gib = 2/; s/force_stop .*/&\nssh_keys = []\ntpm = true/");
    place.succeed(&apply);
    assert_eq!(web_id(), first);

    edit(r#"s/running .*/running = true/; s/br0/nobr/; s/#cloud-config/&\\n# other/"#);
    refused("no bridge nobr");
    edit(r#"s/running .*/running = false/; s/nobr/br0/; s/pollux_image.base.name/"bsae"/"#);
    refused("no image called bsae");
    edit(r#"s/"bsae"/pollux_image.base.name/; s/#cloud-config/&\\n# second/"#);
    place.succeed("pollux snapshot create web before");
    refused("snapshot before");

    place.succeed("pollux snapshot delete web before --yes");
    refused("user_data would replace this VM");
    edit(r"s/force_stop .*/&\nallow_replace = true/");
    place.succeed(&apply);
    assert!(web_id() != first && place.json("vm show web")["tpm"] == "web-tpm");

    edit("s/${pollux_volume.data.serial}//");
    place.succeed(&apply);
    place.succeed(&format!("{apply} -replace=pollux_volume.data"));
    assert_eq!(place.json("volume show data")["vm"], "web");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn opentofu_plans_for_a_team_and_its_viewers() {
    let place = Workplace::new();
    let tofu = place.install_tofu();
    let with_names = |names: &str| {
        let main = format!(
            r#"terraform {{
              required_providers {{ pollux = {{ source = "local/pollux/pollux" }} }}
            }}
            locals {{ names = [{names}] }}
            resource "pollux_vm" "all" {{
              count   = length(local.names)
              name    = local.names[count.index]
              image   = "base"
              cpu     = "x86-64-v2"
              running = false
            }}"#
        );
        fs::write(place.dir.join("main.tf"), main).unwrap();
    };
    place.succeed("pollux image add base base.qcow2 && pollux quota set shop --vcpus 2");
    let ann = place.remote_user("ann --role admin --tag shop --all-networks");
    let viewer = place.remote_user("auditor --role viewer");

    with_names(r#""a", "b", "c""#);
    let plan = place.succeed(&format!("{ann} {tofu} plan"));
    assert!(plan.contains("would have 3 vCPUs"), "{plan}");
    with_names(r#""a", "b""#);
    let applied = place.succeed(&format!("{ann} {tofu} apply -auto-approve"));
    assert!(!applied.contains("may fail"), "{applied}");
    place.succeed(&format!("{viewer} {tofu} plan -detailed-exitcode"));

    with_names(r#""b""#);
    let (code, plan) = place.run(&format!("{ann} {tofu} plan"));
    assert!(code == 1 && plan.contains("for_each"), "{plan}");
}
