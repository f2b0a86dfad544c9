//! The web page in a real browser. The guest is GRUB, which writes to its screen and to its serial console.

use std::fs;

use pollux_system_tests::{
    World,
    browser::{Browser, ENTER, TAB},
    cli::exit,
    image,
    waiting::{SETTLE, until},
};
use serde_json::{Value, json};

/// The number of pixels on the guest's screen that are not black, as the browser has them.
const LIT: &str = "((it) => it.getContext('2d').getImageData(0, 0, it.width || 1, it.height || 1).data.filter((byte, at) => at % 4 == 1 && byte).length)\
                   (document.querySelector('.glass canvas'))";

/// An ISO image on the user's machine.
fn iso(world: &World, name: &str) -> String {
    let path = world.host("n1").dir().expect("a node has a directory").join(format!("{name}.iso"));
    image::disc(&path, name);
    path.display().to_string()
}

/// Presses a button, fills its dialog in and sends it. The command line has to know the command that it shows, which is returned.
#[track_caller]
fn does(world: &World, browser: &Browser, button: &str, fields: &[(&str, &str)]) -> String {
    if button.starts_with('/') {
        browser.clicks(button)
    } else {
        browser.presses(button)
    }
    browser.waits_for("document.querySelector('dialog')");
    fields.iter().for_each(|(label, value)| browser.fills(label, value));
    let command = browser.value_of("document.querySelector('.command code').textContent");
    let command = command.as_str().expect("it is text");
    let parsed = world.host("n1").exec(&["sh", "-c", &format!("{command} --help")]).expect("a shell starts");
    assert_eq!(parsed.code, Some(exit::OK), "{command}: {}", parsed.stderr);
    browser.clicks("//button[not(@type)]");
    browser.waits_for("!document.querySelector('dialog')");
    command.to_owned()
}

/// Makes the VM `web`, and ends on its page.
fn installs(world: &World, browser: &Browser) -> String {
    let iso = iso(world, "First Disc");
    let fields = [("Name", "web"), ("Image", &iso), ("Processors", "1"), ("Memory", "0.0625"), ("Disk", "0.0078125")];
    let command = does(world, browser, "New VM", &fields);
    world.has_written("n1", "web", "grub> ");
    command
}

/// Waits until the browser has the picture that another viewer gets, and returns its number of pixels that are not black.
#[track_caller]
fn has_the_picture(world: &World, browser: &Browser, more_than: usize) -> usize {
    /// Pixels of the cursor, which blinks.
    const CURSOR: usize = 18;
    let mut screen = world.screen("n3", "web");
    until("the browser to show the screen", SETTLE, || {
        let lit = screen.picture().pixels().iter().filter(|[_, green, _]| *green > 0).count();
        let shown: usize = serde_json::from_value(browser.value_of(LIT)).expect("it is a number");
        if lit > more_than && lit.abs_diff(shown) <= CURSOR { Ok(lit) } else { Err(format!("{shown} of {lit}")) }
    })
}

/// Types a command wherever the focus is. Its answer has to come from the guest, and to appear on the screen.
#[track_caller]
fn echoes(world: &World, browser: &Browser, word: &str) {
    let before = has_the_picture(world, browser, 0);
    browser.types(&format!("echo {word}$grub_platform{ENTER}"));
    world.has_written("n3", "web", &format!("{word}pc"));
    has_the_picture(world, browser, before + 300);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn somebody_makes_a_vm_types_into_its_screen_moves_it_and_goes_on_typing_while_hosts_die() {
    let world = World::start(3);
    ["n1", "n2"].iter().for_each(|node| adds_pool(&world, node));
    let browser = world.browser();
    browser.fills("Your key", &format!("plx_0123{ENTER}"));
    browser.sees("does not know this key");
    browser.signs_in();
    browser.sees("3 of 3");
    let command = installs(&world, &browser);
    assert!(
        command.ends_with(" web --iso 'First Disc.iso' --vcpus 1 --memory 64M --disk-size 8M --nic br0"),
        "{command}"
    );

    // The screen of a new VM has the keyboard.
    browser.waits_for(&format!("{LIT} > 2000"));
    echoes(&world, &browser, "First");
    let _ = browser.value_of("(window.canvas = document.querySelector('.glass canvas'), null)");
    browser.types_with(&["ctrl", "alt"], "g");
    browser.sees("press Enter on it");
    assert_eq!(does(&world, &browser, "Move", &[("To", "n1")]), "pollux vm migrate web --to n1");
    browser.clicks("//canvas");
    echoes(&world, &browser, "moving");
    browser.sees("on n1");
    echoes(&world, &browser, "moved");

    does(&world, &browser, "Protect", &[("If its host dies", "Lockstep")]);
    browser.sees("lockstep with n2");
    world.kill("n1");
    browser.sees("on n2");
    browser.clicks("//canvas");
    echoes(&world, &browser, "survived");
    assert_eq!(browser.value_of("window.canvas.isConnected"), true, "the screen has had one connection");

    browser.presses("Serial console");
    browser.sees("survivedpc");
    browser.types(&format!("{}{ENTER}", TAB.repeat(4)));
    browser.sees("The guest has the keyboard");
    browser.types(&format!("echo serial$grub_platform{ENTER}"));
    browser.sees("serialpc");
    assert_eq!(browser.errors(), [""; 0]);

    browser.goes_to("/");
    browser.sees("attention");
    browser.waits_for("document.querySelector('#hosts tbody tr').innerText.includes('down for')");
    world.kill("n2");
    browser.sees("No quorum: nothing can be changed.");
    browser.sees("old: n3 has no contact with a majority");
    assert_eq!(
        browser.value_of("[...document.querySelectorAll('.action > button')].map((it) => it.disabled)"),
        json!([true, true])
    );
    world.kill("n3");
    browser.sees("No news from n3");
}

fn adds_pool(world: &World, node: &str) {
    let _ = world.pollux(node, &["pool", "add", "main", &pool_dir(world, node)]).code(exit::OK);
}

fn pool_dir(world: &World, node: &str) -> String {
    let dir = world.host(node).dir().expect("a node has a directory").join("main pool");
    fs::create_dir(&dir).expect("a directory can be made");
    dir.display().to_string()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn each_button_of_a_vm_does_what_its_command_says() {
    let world = World::start(3);
    world.have_pools();
    let browser = world.browser();
    browser.signs_in();
    let does = |button: &str, fields: &[(&str, &str)]| does(&world, &browser, button, fields);
    let vm_has = |pointer: &str, value: Value| {
        until(pointer, SETTLE, || {
            let vm: Value = world.pollux("n1", &["vm", "show", "web"]).try_json()?;
            if *vm.pointer(pointer).unwrap_or(&Value::Null) == value { Ok(()) } else { Err(vm.to_string()) }
        });
    };
    installs(&world, &browser);

    does("Type", &[("Text", "echo Typed:$grub_platform"), ("Press Enter", "yes")]);
    world.has_written("n1", "web", "Typed:pc");
    does("Insert", &[("ISO image", &iso(&world, "2nd"))]);
    vm_has("/discs/1/volume", json!("disc-2nd"));
    does("//tr[@id='disc-disc-2nd']//button", &[]);
    vm_has("/discs/1", Value::Null);
    does("Grow", &[("New size", "0.5")]);
    vm_has("/disks/0/size_bytes", json!(512 << 20));
    does("Change", &[("Memory", "0.125")]);
    does("Restart", &[("Cut the power", "yes")]);
    vm_has("/memory_mib", json!(128));
    does("Protect", &[]);
    let before = until("lockstep", SETTLE, || {
        let vm: Value = world.pollux("n1", &["vm", "show", "web"]).try_json()?;
        if vm["secondary"]["protects"] == true { Ok(vm["secondary"]["node"].clone()) } else { Err(vm.to_string()) }
    });
    does("Test failover", &[]);
    vm_has("/node", before);

    does("Stop", &[("Cut the power", "yes")]);
    vm_has("/phase", json!("stopped"));
    does("Remove", &[]);
    vm_has("/nics", json!([]));
    does("Add", &[]);
    vm_has("/nics/0/bridge", json!("br0"));
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_is_rolled_back_cloned_and_deleted_by_its_buttons() {
    let world = World::start(1);
    let _pool = world.sharing_pool("n1");
    let browser = world.browser();
    browser.signs_in();
    let does = |button: &str, fields: &[(&str, &str)]| does(&world, &browser, button, fields);
    installs(&world, &browser);

    does("Take snapshot", &[("Name", "before")]);
    does("Clone", &[("Name", "twin")]);
    does("Stop", &[("Cut the power", "yes")]);
    browser.sees("stopped");
    assert_eq!(does("Roll back", &[("Type web", "web")]), "pollux snapshot rollback web before");
    does("//tr[@id='snapshot-before']//button[.='Delete']", &[("Type before", "before")]);
    browser.waits_for("!document.getElementById('snapshot-before')");

    // Without the name nothing is sent.
    browser.presses("Delete");
    browser.fills("Type web", &format!("we{ENTER}"));
    browser.presses("Close");
    let _ = world.pollux("n1", &["vm", "show", "web"]).code(exit::OK);
    assert_eq!(browser.errors(), [""; 0]);
    does("Delete", &[("Type web", "web")]);
    browser.waits_for("document.querySelector('#vms tbody')?.rows.length == 1");
    // The VM's page may refresh once more between the deletion and the redirect.
    let errors = browser.errors();
    assert!(errors.iter().all(|error| error.contains("/vms/web ") && error.contains("404")), "{errors:?}");
    browser.clicks("//a[.='twin']");
    does("Start", &[]);
    browser.sees("running");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn a_machine_for_windows_is_made_and_a_host_looked_after_by_their_buttons() {
    let world = World::start(2);
    world.have_pools();
    let browser = world.browser();
    browser.signs_in();
    let does = |button: &str, fields: &[(&str, &str)]| does(&world, &browser, button, fields);

    browser.presses("New VM");
    browser.fills("System", "Windows");
    browser.sees("--memory 4G");
    browser.presses("Close");

    // What the user has typed outlasts that proposal.
    let (setup, drivers) = (iso(&world, "setup"), iso(&world, "drivers"));
    let fields =
        [("Name", "win"), ("Image", &setup), ("Memory", "0.25"), ("System", "Windows"), ("Disc with", &drivers)];
    let command = does("New VM", &fields);
    assert!(command.contains("--windows --iso drivers.iso --vcpus 2 --memory 256M --nic br0"), "{command}");
    ["UEFI with Secure Boot", "volume win-tpm", "64.0 GiB", "drivers", "running"]
        .into_iter()
        .for_each(|text| browser.sees(text));
    does("Stop", &[("Cut the power", "yes")]);
    browser.sees("stopped");
    assert_eq!(does("Add", &[("VLAN", "20")]), "pollux vm nic add win br0,vlan=20");
    browser.sees("on br0 in VLAN 20");

    browser.goes_to("/hosts/n1");
    let command = does("Add pool", &[("Name", "more"), ("Path", &pool_dir(&world, "n1"))]);
    assert!(command.starts_with("pollux pool add n1:more '/"), "{command}");
    browser.waits_for("document.getElementById('pool-more')");
    assert_eq!(does("Drain", &[("Reason", "Ann's <fan>")]), r"pollux node drain n1 --reason 'Ann'\''s <fan>'");
    browser.sees("Ann's <fan>");
    does("Undrain", &[]);
    browser.waits_for("document.querySelector('.title .badge').innerText == 'up'");
    assert_eq!(browser.errors(), [""; 0]);

    browser.goes_to("/");
    does("New VM", &[("Name", "tagged"), ("Image", &setup), ("Memory", "0.0625"), ("VLAN", "20")]);
    ["does not filter VLANs", "To do:"].into_iter().for_each(|text| browser.sees(text));
    browser.presses("Dismiss");

    browser.presses("Sign out");
    browser.sees("Your key");
}
