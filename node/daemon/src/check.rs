//! Checks a host for everything that a node needs, without a cluster and without a daemon.

use std::{env, fmt::Display, path::Path};

use pollux_agent::{
    platform::Platform,
    qemu::{QemuHost, Users},
};
use pollux_api::{CheckState, CheckView};
use pollux_state::node::Facts;

use super::{
    facts::{self, FENCE},
    run::QEMU_IMG,
};

const TPM: &str = "a TPM for guests";
/// Programs that a node calls for some of its work: the program, its purpose, the severity of its absence, and Debian's
/// package that has it.
const PROGRAMS: [(&str, &str, CheckState, &str); 5] = [
    (QEMU_IMG, "import and export of images", CheckState::Optional, "qemu-utils"),
    ("mkfs.xfs", "pools on whole devices", CheckState::Optional, "xfsprogs"),
    ("swtpm", TPM, CheckState::Optional, "swtpm"),
    ("blkid", "finding devices", CheckState::Missing, "util-linux"),
    ("prlimit", "holding programs to limits", CheckState::Missing, "util-linux"),
];

/// Checks this host as a daemon does when it starts.
///
/// # Errors
/// If the host cannot be checked at all.
pub async fn check(qemu: &Path, firmware: &Path) -> std::io::Result<Vec<CheckView>> {
    let group = format!("pollux-check-{}", std::process::id());
    let host = QemuHost::start(qemu.to_owned(), firmware, Users::default(), &group, None)?;
    let facts = facts::gather(&host, false).await;
    let uefi = host.uefi(false);
    let swtpm = host.test_swtpm().await;
    host.close();
    let mut all =
        findings(&facts, qemu, uefi, |program| on_path(program, env::var_os("PATH").unwrap_or_default().as_ref()));
    all.extend(swtpm.err().map(|error| CheckView {
        what: TPM.into(),
        state: CheckState::Optional,
        found: pollux_wire::fault::in_words(&error),
        todo: "run this check as root; look for AppArmor or SELinux denials in `journalctl --dmesg`".into(),
    }));
    for bridge in &facts.bridges {
        all.extend(pollux_agent::firewall(bridge).await.map(|why| CheckView {
            what: "firewall".into(),
            // Guests may use other bridges.
            state: CheckState::Optional,
            found: why.to_string(),
            todo: String::new(),
        }));
    }
    Ok(all)
}

/// True if the program exists in a directory of `path`, or among the system's administration programs.
fn on_path(program: &str, path: &std::ffi::OsStr) -> bool {
    // An absolute path stays as it is.
    env::split_paths(path).chain(["/usr/sbin".into(), "/sbin".into()]).any(|dir| dir.join(program).is_file())
}

fn findings(
    facts: &Facts,
    qemu: &Path,
    uefi: Result<&str, impl Display>,
    has: impl Fn(&str) -> bool,
) -> Vec<CheckView> {
    let view = |what: &str, state, found: String, todo: String| CheckView { what: what.into(), state, found, todo };
    let fine = |what, found| view(what, CheckState::Ok, found, String::new());
    let mut all = vec![fine("kernel", format!("Linux {}", facts.kernel))];
    all.push(if facts.qemu.is_empty() {
        let todo = "apt install qemu-system-x86, or give another path with --qemu".to_owned();
        view("QEMU", CheckState::Missing, format!("{} does not run", qemu.display()), todo)
    } else {
        fine("QEMU", facts.qemu.clone())
    });
    all.push(if facts.accelerator == "kvm" {
        fine("processors", format!("{}, with KVM", facts.processors))
    } else {
        let todo = "enable virtualisation in the host's firmware, and run `modprobe kvm_intel` or `modprobe kvm_amd`";
        let found = format!("{}, without KVM: QEMU emulates them, and guests are many times slower", facts.processors);
        view("processors", CheckState::Optional, found, todo.to_owned())
    });
    all.push(if facts.tracking_refused.is_empty() {
        fine("moving VMs", "the kernel can track the guests' writes".to_owned())
    } else {
        view("moving VMs", CheckState::Missing, facts.tracking_refused.clone(), String::new())
    });
    all.extend(facts.lacks().map(|why| {
        // Without the fence no VM gets a network card; the other deficiencies only weaken the confinement of guests.
        let state = if facts.lack(FENCE) == Some(why) { CheckState::Missing } else { CheckState::Optional };
        view("guests", state, why.to_owned(), String::new())
    }));
    all.push(if facts.bridges.is_empty() {
        let todo = "create a bridge with a network card of this host, with the same name on every node (docs/start.md, \"A bridge that lasts a reboot\")";
        view("bridges", CheckState::Optional, "none: guests have no network".to_owned(), todo.to_owned())
    } else {
        fine("bridges", facts.bridges.join(", "))
    });
    all.push(match uefi {
        Ok(build) => fine("UEFI", build.to_owned()),
        Err(why) => view("UEFI", CheckState::Optional, why.to_string(), "apt install ovmf".to_owned()),
    });
    for (program, purpose, state, package) in PROGRAMS {
        if !has(program) {
            let found = format!("{program} is not installed");
            all.push(view(purpose, state, found, format!("apt install {package}")));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(facts: &Facts, uefi: Result<&str, &str>, has: bool) -> Vec<(String, CheckState)> {
        let all = findings(facts, Path::new("/usr/bin/qemu"), uefi, |_| has);
        assert!(all.iter().all(|view| view.state != CheckState::Ok || view.todo.is_empty()), "{all:?}");
        all.into_iter().filter(|view| view.state != CheckState::Ok).map(|view| (view.what, view.state)).collect()
    }

    #[test]
    fn a_host_is_told_what_it_lacks() {
        let bare = Facts::default().with_lack(FENCE, "VMs with network cards cannot run here");
        let lacks = found(&bare, Err("there is no UEFI firmware"), false);
        for needed in ["QEMU", "guests", "finding devices"] {
            assert!(lacks.contains(&(needed.to_owned(), CheckState::Missing)), "{needed}: {lacks:?}");
        }
        for of_use in ["processors", "bridges", "UEFI", "import and export of images"] {
            assert!(lacks.contains(&(of_use.to_owned(), CheckState::Optional)), "{of_use}: {lacks:?}");
        }
    }

    #[test]
    fn a_host_that_has_everything_is_told_nothing_to_do() {
        let whole = Facts {
            qemu: "QEMU 10.0.2".into(),
            accelerator: "kvm".into(),
            bridges: vec!["br0".into()],
            ..Facts::default()
        };
        assert_eq!(found(&whole, Ok("2022.11"), true), []);
    }
}
