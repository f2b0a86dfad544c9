//! The web UI in a real browser. The guest is GRUB, which writes to its screen and its serial console.

use std::fs;

use pollux_system_tests::{
    ADDRESS, SETTLE, TestCluster,
    browser::{ENTER, TAB, WebDriverBrowser},
    exit, guest_image, wait_for,
};
use serde_json::{Value, json};

/// The number of pixels on the guest's screen that are not black, as the browser has them.
const LIT_PIXELS: &str = "((canvas) => canvas.getContext('2d')\
                   .getImageData(0, 0, canvas.width || 1, canvas.height || 1)\
                   .data.filter((byte, at) => at % 4 == 1 && byte).length)\
                   (document.querySelector('.glass canvas'))";

/// An ISO image on the user's machine.
pub(crate) fn iso(cluster: &TestCluster, name: &str) -> String {
    let path = cluster.dir("n1").join(format!("{name}.iso"));
    guest_image::grub_iso(&path, name);
    path.display().to_string()
}

/// Opens, fills in and submits a dialog. Returns the command it shows, which [`crate::web_ui_commands`] checks.
#[track_caller]
pub(crate) fn submit_dialog(browser: &WebDriverBrowser, button: &str, fields: &[(&str, &str)]) -> String {
    let command = send_dialog(browser, button, fields);
    browser.wait_for("!document.querySelector('dialog')");
    command
}

/// The same for a dialog that stays open to show its result.
#[track_caller]
pub(crate) fn send_dialog(browser: &WebDriverBrowser, button: &str, fields: &[(&str, &str)]) -> String {
    if button.starts_with('/') {
        browser.click(button)
    } else {
        browser.press(button)
    }
    browser.wait_for("document.querySelector('dialog')");
    fields.iter().for_each(|(label, value)| browser.fill(label, value));
    let command = browser.eval("document.querySelector('.command code').textContent");
    let command = command.as_str().expect("it is text");
    browser.click("//button[not(@type)]");
    command.to_owned()
}

/// Creates VM `web`, leaving the browser on its page.
pub(crate) fn create_vm(cluster: &TestCluster, browser: &WebDriverBrowser) -> String {
    let iso = iso(cluster, "First Disc");
    let fields = [("Name", "web"), ("Image", &iso), ("vCPUs", "1"), ("Memory", "0.0625"), ("Disk", "0.0078125")];
    let command = submit_dialog(browser, "New VM", &fields);
    cluster.wait_console_output("n1", "web", "grub> ");
    command
}

/// Waits until the browser has the picture that another viewer gets, and returns its number of pixels that are not black.
#[track_caller]
fn wait_for_screen(cluster: &TestCluster, browser: &WebDriverBrowser, more_than: usize) -> usize {
    /// Pixels of the cursor, which blinks.
    const CURSOR: usize = 18;
    let mut screen = cluster.screen("n3", "web");
    wait_for("the browser to show the screen", SETTLE, || {
        let lit = screen.picture().pixels().iter().filter(|[_, green, _]| *green > 0).count();
        let shown: usize = serde_json::from_value(browser.eval(LIT_PIXELS)).expect("it is a number");
        if lit > more_than && lit.abs_diff(shown) <= CURSOR { Ok(lit) } else { Err(format!("{shown} of {lit}")) }
    })
}

/// Types a command wherever the focus is. Its answer has to come from the guest, and to appear on the screen.
#[track_caller]
fn check_echo(cluster: &TestCluster, browser: &WebDriverBrowser, word: &str) {
    let before = wait_for_screen(cluster, browser, 0);
    browser.type_text(&format!("echo {word}$grub_platform{ENTER}"));
    cluster.wait_console_output("n3", "web", &format!("{word}pc"));
    wait_for_screen(cluster, browser, before + 300);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn browser_screen_survives_migration_and_failover() {
    let cluster = TestCluster::start(3);
    ["n1", "n2"].iter().for_each(|node| add_pool(&cluster, node));
    let browser = cluster.browser();
    browser.fill("Your key", &format!("plx_0123{ENTER}"));
    browser.wait_for_text("does not know this key");
    browser.sign_in();
    browser.wait_for_text("3 of 3");
    let _ = cluster.run("n1", "cluster set --default-protection restart").code(0);
    let command = create_vm(&cluster, &browser);
    assert_eq!(cluster.run("n1", "vm show web").json::<serde_json::Value>()["protection"], "restart");
    let arguments = " web --iso 'First Disc.iso' --vcpus 1 --memory 64M --disk-size 8M --nic br0";
    assert!(command.ends_with(arguments), "{command}");

    // A new VM's screen has the keyboard focus.
    browser.wait_for(&format!("{LIT_PIXELS} > 2000"));
    check_echo(&cluster, &browser, "First");
    let _ = browser.eval("(window.canvas = document.querySelector('.glass canvas'), null)");
    browser.type_with(&["ctrl", "alt"], "g");
    browser.wait_for_text("press Enter on it");
    assert_eq!(submit_dialog(&browser, "Migrate", &[("To", "n1")]), "pollux vm migrate web --to n1");
    browser.click("//canvas");
    check_echo(&cluster, &browser, "moving");
    browser.wait_for_text("on n1");
    check_echo(&cluster, &browser, "moved");

    submit_dialog(&browser, "Protect", &[("If its host dies", "Lockstep")]);
    browser.wait_for_text("lockstep with n2");
    cluster.kill("n1");
    browser.wait_for_text("on n2");
    browser.click("//canvas");
    check_echo(&cluster, &browser, "survived");
    assert_eq!(browser.eval("window.canvas.isConnected"), true, "the screen has had one connection");

    browser.press("Serial console");
    browser.wait_for_text("survivedpc");
    browser.type_text(&format!("{}{ENTER}", TAB.repeat(4)));
    browser.wait_for_text("The guest has the keyboard");
    browser.type_text(&format!("echo serial$grub_platform{ENTER}"));
    browser.wait_for_text("serialpc");
    assert_eq!(browser.errors(), [""; 0]);

    browser.open("/");
    browser.wait_for_text("attention");
    browser.wait_for("document.querySelector('#hosts tbody tr').innerText.includes('down for')");
    cluster.kill("n2");
    browser.wait_for_text("No quorum: nothing can be changed.");
    browser.wait_for_text("old: n3 has no contact with a majority");
    let disabled = browser.eval("[...document.querySelectorAll('.action > button')].map((button) => button.disabled)");
    assert_eq!(disabled, json!([true, true, true]));
    cluster.kill("n3");
    browser.wait_for_text("No news from n3");
}

fn add_pool(cluster: &TestCluster, node: &str) {
    let _ = cluster
        .pollux(node, &["pool", "add", "main", &pool_dir(cluster, node), "--allow-unsafe-storage"])
        .code(exit::OK);
}

fn pool_dir(cluster: &TestCluster, node: &str) -> String {
    let dir = cluster.dir(node).join("main pool");
    fs::create_dir(&dir).expect("a directory can be made");
    dir.display().to_string()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn buttons_change_a_running_vm() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let browser = cluster.browser();
    browser.sign_in();
    let submit = |button: &str, fields: &[(&str, &str)]| submit_dialog(&browser, button, fields);
    let vm_has = |pointer: &str, value: Value| {
        wait_for(pointer, SETTLE, || {
            let vm: Value = cluster.run("n1", "vm show web").try_json()?;
            if *vm.pointer(pointer).unwrap_or(&Value::Null) == value { Ok(()) } else { Err(vm.to_string()) }
        });
    };
    create_vm(&cluster, &browser);

    submit("Type", &[("Text", "echo Typed:$grub_platform"), ("Press Enter", "yes")]);
    cluster.wait_console_output("n1", "web", "Typed:pc");
    submit("Insert", &[("ISO image", &iso(&cluster, "2nd"))]);
    vm_has("/discs/1/volume", json!("disc-2nd"));
    submit("//tr[@id='disc-disc-2nd']//button", &[]);
    vm_has("/discs/1", Value::Null);
    submit("Grow", &[("New size in GiB", "0.5")]);
    vm_has("/disks/0/size_bytes", json!(512 << 20));
    submit("Change", &[("Memory in MiB", "128")]);
    submit("Restart", &[("Cut the power", "yes")]);
    vm_has("/memory_mib", json!(128));
    submit("Protect", &[]);
    let before = wait_for("lockstep", SETTLE, || {
        let vm: Value = cluster.run("n1", "vm show web").try_json()?;
        if vm["secondary"]["protects"] == true { Ok(vm["secondary"]["node"].clone()) } else { Err(vm.to_string()) }
    });
    submit("Test failover", &[]);
    vm_has("/node", before);

    submit("Stop", &[("Cut the power", "yes")]);
    vm_has("/phase", json!("stopped"));
    submit("Remove", &[]);
    vm_has("/nics", json!([]));
    submit("Add", &[]);
    vm_has("/nics/0/bridge", json!("br0"));
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_is_rolled_back_cloned_and_deleted_by_its_buttons() {
    let cluster = TestCluster::start(1);
    let _pool = cluster.reflink_pool("n1");
    let browser = cluster.browser();
    browser.sign_in();
    let submit = |button: &str, fields: &[(&str, &str)]| submit_dialog(&browser, button, fields);
    create_vm(&cluster, &browser);

    submit("Take snapshot", &[("Name", "before")]);
    submit("//tr[@id='snapshot-before']//button[.='Clone']", &[("Name", "twin")]);
    submit("Stop", &[("Cut the power", "yes")]);
    browser.wait_for_text("stopped");
    assert_eq!(submit("Roll back", &[("Type web", "web")]), "pollux snapshot rollback web before");
    submit("//tr[@id='snapshot-before']//button[.='Delete']", &[("Type before", "before")]);
    browser.wait_for("!document.getElementById('snapshot-before')");

    // Without the name nothing is sent.
    browser.press("Delete");
    browser.fill("Type web", &format!("we{ENTER}"));
    browser.press("Close");
    let _ = cluster.run("n1", "vm show web").code(exit::OK);
    assert_eq!(browser.errors(), [""; 0]);
    submit("Delete", &[("Type web", "web")]);
    browser.wait_for("document.querySelector('#vms tbody')?.rows.length == 1");
    // The VM's page may refresh once more between the deletion and the redirect.
    let errors = browser.errors();
    assert!(errors.iter().all(|error| error.contains("/vms/web ") && error.contains("404")), "{errors:?}");
    browser.click("//a[.='twin']");
    submit("Start", &[]);
    browser.wait_for_text("running");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn search_finds_vms_and_events_beyond_the_first_page() {
    let cluster = TestCluster::start(1);
    for number in 0..=200 {
        let _ = cluster.create_vm(&format!("vm-{number:03}"), "n1", ADDRESS, &["--no-start"]);
    }
    let browser = cluster.browser();
    browser.sign_in();
    let search = |text: &str| {
        browser.click("//input[@id='search-text']");
        browser.type_text(text);
    };
    let wait_for_rows =
        |count: usize| browser.wait_for(&format!("document.querySelectorAll('#vms tbody tr').length == {count}"));

    browser.click("//a[.='All 201 VMs']");
    browser.wait_for_text("1 to 200 of 201");
    browser.click("//a[.='Next']");
    wait_for_rows(1);

    search("VM-1");
    browser.wait_for_text("100 VMs found");
    browser.type_text("9");
    wait_for_rows(10);
    assert_eq!(browser.eval("[location.search, document.activeElement.value]"), json!(["?q=VM-19", "VM-19"]));

    browser.open("/events");
    browser.click("//a[.='Older']");
    browser.wait_for_text("vm-000");
    search("vm-200");
    browser.wait_for("document.querySelector('.events').innerText.includes('vm-200')");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn buttons_create_windows_vm_and_manage_host() {
    let cluster = TestCluster::start(2);
    cluster.add_pools();
    let browser = cluster.browser();
    browser.sign_in();
    let submit = |button: &str, fields: &[(&str, &str)]| submit_dialog(&browser, button, fields);

    browser.press("New VM");
    browser.fill("System", "Windows");
    browser.wait_for_text("--memory 4G");
    browser.press("Close");

    // Values that the user typed override the suggested ones.
    let setup = iso(&cluster, "setup");
    let drivers = iso(&cluster, "drivers");
    let fields =
        [("Name", "win"), ("Image", &setup), ("Memory", "0.25"), ("System", "Windows"), ("Driver ISO", &drivers)];
    let command = submit("New VM", &fields);
    assert!(command.contains("--windows --iso drivers.iso --vcpus 2 --memory 256M --nic br0"), "{command}");
    ["UEFI with Secure Boot", "volume win-tpm", "64.0 GiB", "drivers", "running"]
        .into_iter()
        .for_each(|text| browser.wait_for_text(text));
    submit("Stop", &[("Cut the power", "yes")]);
    browser.wait_for_text("stopped");
    assert_eq!(submit("Add", &[("VLAN", "20")]), "pollux vm nic add win br0,vlan=20,model=virtio");
    browser.wait_for_text("on br0 in VLAN 20");

    browser.open("/hosts/n1");
    let command = submit("Add pool", &[("Name", "more"), ("Path", &pool_dir(&cluster, "n1"))]);
    assert!(command.starts_with("pollux pool add n1:more '/"), "{command}");
    browser.wait_for("document.getElementById('pool-n1:more')");
    assert_eq!(submit("Drain", &[("Reason", "Ann's <fan>")]), r"pollux node drain n1 --reason 'Ann'\''s <fan>'");
    browser.wait_for_text("Ann's <fan>");
    submit("Undrain", &[]);
    browser.wait_for("document.querySelector('.title .badge').innerText == 'up'");
    assert_eq!(browser.errors(), [""; 0]);

    browser.open("/");
    submit("New VM", &[("Name", "tagged"), ("Image", &setup), ("Memory", "0.0625"), ("VLAN", "20")]);
    ["does not filter VLANs", "To do:"].into_iter().for_each(|text| browser.wait_for_text(text));
    browser.press("Dismiss");

    browser.press("Sign out");
    browser.wait_for_text("Your key");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn pages_help_while_a_host_is_down() {
    let cluster = TestCluster::start(3);
    let _ = cluster.create_vm("web", "n1", ADDRESS, &["--no-start"]);
    let _ = cluster.create_vm("other", "n2", ADDRESS, &["--no-start"]);
    cluster.add_pools();
    for volume in ["a", "b", "c", "d"] {
        let _ = cluster
            .run("n2", &format!("volume create {volume} --size 1M --pool n1:fast --pool n2:fast"))
            .code(exit::OK);
    }
    let browser = cluster.browser();
    browser.sign_in();
    browser.wait_for_text("0 of 2");

    cluster.kill("n1");
    browser.wait_for("document.querySelector('.verdict.bad li.bad')?.innerText.includes('n1 is down')");
    browser.click("//summary[starts-with(., '4 steps')]");
    let _ = browser.eval("document.addEventListener('renewed', () => (window.isRenewed = true))");
    browser.wait_for("window.isRenewed && document.querySelector('details').open");

    browser.open("/vms/web");
    assert_eq!(submit_dialog(&browser, "Start", &[]), "pollux vm start web --any-node");
    browser.wait_for("/on n[23]/.test(document.getElementById('place').innerText)");

    browser.click("//a[.='All events']");
    browser.wait_for_text("Events of VM web");
    assert_eq!(browser.eval("document.querySelector('.events').innerText.includes('other')"), false);
    let events: Value = cluster.run("n2", "events --vm web --since 1h").json();
    let events = events["events"].as_array().unwrap();
    assert!(!events.is_empty() && events.iter().all(|event| event["vm"] == "web"), "{events:?}");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn new_key_has_the_only_copy_button() {
    let cluster = TestCluster::start(1);
    let browser = cluster.browser();
    browser.sign_in();
    browser.open("/users");
    browser.press("Add user");
    browser.fill("Name", &format!("bob{ENTER}"));
    browser.wait_for_text("not shown again");
    let _ = browser.eval("(navigator.clipboard.writeText = async (text) => (window.copied = text), null)");

    browser.press("Copy key");

    browser.wait_for("window.copied?.startsWith('plx_') && !document.querySelector('dialog [data-copy]')");
}
