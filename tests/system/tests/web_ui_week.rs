//! An administrator's week, in a real browser. The CLI only checks the results, and plays a colleague.

use std::fs;

use pollux_system_tests::{
    SETTLE, TestCluster,
    browser::{ENTER, WebDriverBrowser},
    exit, wait_for,
};
use serde_json::{Value, json};

use crate::web_ui::{iso, send_dialog, submit_dialog};

/// Text that would run a script, or end an attribute, if a page took it for HTML.
const HOSTILE: &str = r#""><img src=x onerror=alert(1)><b>bold</b>"#;

struct Administrator<'a> {
    cluster: &'a TestCluster,
    browser: WebDriverBrowser,
}

impl Administrator<'_> {
    #[track_caller]
    fn submit(&self, button: &str, fields: &[(&str, &str)]) {
        submit_dialog(&self.browser, button, fields);
    }

    /// Presses a button in the element with this ID.
    #[track_caller]
    fn submit_in(&self, id: &str, button: &str, fields: &[(&str, &str)]) {
        self.submit(&format!("//*[@id='{id}']//button[.='{button}']"), fields);
    }

    /// Opens the Edit dialog in the element with this ID, and saves it after a colleague has run a command.
    #[track_caller]
    fn edit_during(&self, colleagues_command: &str, id: &str, fields: &[(&str, &str)]) {
        self.browser.click(&format!("//*[@id='{id}']//button[.='Edit']"));
        self.browser.wait_for("document.querySelector('dialog')");
        let _ = self.cluster.run("n1", colleagues_command).code(exit::OK);
        fields.iter().for_each(|(label, value)| self.browser.fill(label, value));
        self.browser.press("Save");
        self.browser.wait_for("!document.querySelector('dialog')");
    }

    #[track_caller]
    fn wait_for_page(&self, path: &str) {
        self.browser.wait_for(&format!("location.pathname == '{path}' && document.readyState == 'complete'"));
    }

    /// Waits until the JSON of a command has this value.
    #[track_caller]
    fn expect(&self, command: &str, pointer: &str, value: &Value) {
        wait_for(&format!("{pointer} of `{command}`"), SETTLE, || {
            let found: Value = self.cluster.run("n1", command).try_json()?;
            if found.pointer(pointer).unwrap_or(&Value::Null) == value { Ok(()) } else { Err(found.to_string()) }
        });
    }

    /// Opens the best result of the search at the top.
    #[track_caller]
    fn find(&self, text: &str, path: &str) {
        self.browser.click("//*[@id='finder']/input");
        self.browser.type_text(&format!("{text}{ENTER}"));
        self.wait_for_page(path);
    }

    fn create_vm_from_a_new_image(&self) {
        self.browser.open("/storage");
        self.submit("Default pool", &[("Pool", "fast")]);
        self.submit("Add image", &[("Name", "installer"), ("File", &iso(self.cluster, "setup")), ("Notes", HOSTILE)]);
        self.browser.wait_for_text(HOSTILE);

        self.browser.open("/vms");
        let fields = [("Name", "web"), ("vCPUs", "1"), ("Memory", "0.0625"), ("Disk", "0.015625"), ("Host", "n1")];
        self.submit("New VM from image", &fields);
        self.wait_for_page("/vms/web");
        self.cluster.wait_console_output("n1", "web", "grub> ");
        self.expect("volume show web", "/replicas/0/place", &json!("n1:fast"));
    }

    fn change_its_hardware(&self) {
        self.submit("Limits", &[("Disk requests", "500"), ("Network", "12.5")]);
        self.expect("vm show web", "/limits", &json!({ "iops": 500, "net_bytes_per_s": 12_500_000 }));
        self.browser.wait_for_text("500");
        self.submit("Limits", &[("Disk requests", "")]);
        self.expect("vm show web", "/limits", &json!({ "net_bytes_per_s": 12_500_000 }));

        self.submit_in("disk-web", "Move", &[("From", "n1:fast"), ("To", "n1:slow"), ("Keep the old", "for an hour")]);
        self.browser.wait_for("document.querySelector('#under-way progress')");
        self.browser.wait_for_text("moving to n1:slow");
        self.submit_in("under-way", "Cancel it", &[]);
        self.browser.wait_for("!document.querySelector('#under-way')");
        self.submit_in("disk-web", "Move", &[("From", "n1:fast"), ("To", "n1:slow")]);
        self.browser
            .wait_for("/^(?!.*(n1:fast|moving)).*n1:slow/s.test(document.getElementById('disk-web').innerText)");
    }

    fn change_its_devices(&self) {
        self.submit("Stop", &[("Cut the power", "yes")]);
        self.browser.wait_for_text("Make template");
        self.submit_in("cards", "Edit", &[("VLAN, if any", "20")]);
        self.expect("vm show web", "/nics/0/vlan", &json!(20));
        self.browser.wait_for_text("VLAN 20");
        self.edit_during("vm nic add web br0,model=e1000e", "cards", &[("VLAN, if any", "")]);
        self.expect("vm show web", "/nics/1/model", &json!("e1000e"));
        self.expect("vm show web", "/nics/0/vlan", &Value::Null);

        self.submit("Add disk", &[("Size", "0.015625"), ("Pool", "n3:slow"), ("Second replica", "—")]);
        self.expect("volume show web-disk2", "/replicas/0/place", &json!("n3:slow"));
        self.submit_in("disk-web-disk2", "Detach", &[]);
        self.find("disk2", "/volumes/web-disk2");
        self.submit("Add replica", &[("Pool", "n2:slow")]);
        self.submit("Rename", &[("New name", "archive")]);
        self.wait_for_page("/volumes/archive");
        self.expect("volume show archive", "/replicas/1/in_sync", &json!(true));
    }

    fn find_and_start_it(&self) {
        let vm: Value = self.cluster.run("n1", "vm show web").json();
        self.find(&vm["nics"][0]["mac"].as_str().unwrap().replace(':', "-"), "/vms/web");
        self.browser.open("/vms");
        self.submit_in("vms", "Start", &[]);
        self.browser.click("//a[.='Console']");
        self.browser.wait_for_text("Click it, or press Enter");

        // The legend has a value once two samples have arrived.
        self.browser.wait_for("/MiB/.test(document.querySelector('.charts').innerText)");
        self.browser.press("Month");
        self.browser.wait_for("performance.getEntriesByType('resource').some(({ name }) => name.endsWith('/month'))");
    }

    fn set_up_backups(&self) {
        let vault = self.cluster.dir("n1").join("vault");
        fs::create_dir(&vault).unwrap();
        self.browser.open("/backups");
        self.browser.press("Add repository");
        self.browser.fill("Name", "vault");
        self.browser.fill("Accept a directory", "yes");
        self.browser.fill("Location", &format!("{}{ENTER}", vault.display()));
        self.browser.wait_for_text("Without this recovery key");
        let key = self.browser.eval("document.querySelector('dialog .outlook code').textContent");
        self.browser.press("Close");
        self.submit("Confirm key", &[("Recovery key", key.as_str().unwrap())]);

        self.submit("New job", &[("Schedule", "sun 03:00")]);
        self.edit_during(
            "backup job set nightly --zone Asia/Tokyo",
            "backup-job-nightly",
            &[("VMs", "web"), ("Keep", "3,2w")],
        );
        self.expect("backup job list", "/0/zone", &json!("Asia/Tokyo"));
        self.expect("backup job list", "/0/vms", &json!({ "all": false, "names": ["web"] }));
        self.submit("Run now", &[]);
        self.browser.wait_for_text("succeeded");
    }

    fn restore(&self) {
        self.find("web", "/vms/web");
        self.browser.click("//a[.='List and restore']");
        send_dialog(&self.browser, "Restore as a copy", &[("Name of the new VM", "copy")]);
        self.browser.wait_for_text("backups have no ISOs");
        self.browser.click("//a[.='Open copy']");
        self.wait_for_page("/vms/copy");
        self.submit("Rename", &[("New name", "web-old")]);
        self.wait_for_page("/vms/web-old");

        // The guest has no agent, so only the start of its test is checked.
        self.browser.open("/backups/web");
        self.submit("Test", &[]);
        self.submit_in("tasks", "Cancel it", &[]);
        self.browser.wait_for_text("cancelled");

        self.find("web", "/vms/web");
        self.submit_in("notes", "Edit", &[("Add tags", "broken")]);
        self.submit("Stop", &[("Cut the power", "yes")]);
        self.browser.wait_for_text("Make template");
        self.browser.open("/backups/web");
        send_dialog(&self.browser, "Restore", &[("Type web", "web")]);
        self.expect("vm undelete", "/0/name", &json!("web"));
        self.find("web", "/vms/web");
        self.expect("vm show web", "/tags", &json!(["broken"]));
    }

    fn clone_and_clean_up(&self) {
        self.expect("volume show web", "/restore", &Value::Null);
        self.submit("Clone", &[]);
        self.wait_for_page("/vms/web-2");
        self.submit("Make template", &[("Name of the template", "golden"), ("Type web-2", "web-2")]);
        self.browser.wait_for("document.getElementById('image-golden')?.innerText.includes('template')");

        self.browser.open("/vms");
        self.browser.click("//input[@id='select-all']");
        self.submit_in("selection", "Back up", &[]);
        self.expect("backup list web-old", "/0/vm", &json!("web-old"));
        self.submit_in("selection", "Delete", &[("Type delete", "delete")]);
        self.browser.wait_for_text("No VMs yet");

        self.browser.click("//a[.='Recycle bin']");
        self.submit("//tr[th='web-old']//button[.='Undelete']", &[]);
        self.expect("vm list", "/0/name", &json!("web-old"));
        self.find("vault", "/repositories/vault");
        self.browser.wait_for_text("not in this cluster");
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn an_administrators_week_needs_no_command_line() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    ["n1", "n2", "n3"].iter().for_each(|node| cluster.add_pool(node, "slow"));
    let admin = Administrator { cluster: &cluster, browser: cluster.browser() };
    admin.browser.sign_in();

    admin.create_vm_from_a_new_image();
    admin.change_its_hardware();
    admin.change_its_devices();
    admin.find_and_start_it();
    admin.set_up_backups();
    admin.restore();
    admin.clone_and_clean_up();

    // The page of an object may refresh once more between its renaming or deletion and the redirect.
    let errors = admin.browser.errors();
    assert!(errors.iter().all(|error| error.contains("status of 404")), "{errors:?}");
}
