//! Checks a host for everything that a node needs, without a cluster and without a daemon.

use std::{env, fmt::Display, path::Path};

use pollux_agent::{
    platform::HostHypervisorBackend,
    qemu::{QemuGuestLauncher, QemuUidRange},
};
use pollux_api::{CheckState, CheckView};
use pollux_state::node::HostCapabilities;
use pollux_wire::rpc_error_codes::error_chain;

use crate::{
    lifecycle::run::QEMU_IMG,
    nodes::host_info::{self, FENCE},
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
    // A control group of its own keeps the check away from the VMs of a running daemon.
    let group = format!("pollux-check-{}", std::process::id());
    let host = QemuGuestLauncher::start(qemu.to_owned(), firmware, QemuUidRange::default(), &group, None, false)?;
    // `false` says that this host has no CA key, which is irrelevant here.
    let facts = host_info::gather(&host, false).await;
    // `false` asks for the firmware without Secure Boot.
    let uefi = host.uefi(false);
    let swtpm = host.test_swtpm().await;
    host.close();

    let path = env::var_os("PATH").unwrap_or_default();
    let mut all = findings(&facts, qemu, uefi, |program| on_path(program, &path));
    if let Err(error) = swtpm {
        let todo = "run this check as root; look for AppArmor or SELinux denials in `journalctl --dmesg` \
                    (docs/hosts.md, \"Distributions\")";
        all.push(CheckView::new(TPM, CheckState::Optional, error_chain(&error), todo));
    }
    for bridge in &facts.bridges {
        let blocked = pollux_agent::check_firewall(bridge).await;
        // Optional, because guests may use other bridges.
        all.extend(blocked.map(|reason| CheckView::new("firewall", CheckState::Optional, reason.to_string(), "")));
    }
    Ok(all)
}

/// True if the program exists in a directory of `path`, or among the system's administration programs.
fn on_path(program: &str, path: &std::ffi::OsStr) -> bool {
    // An absolute path stays as it is.
    env::split_paths(path).chain(["/usr/sbin".into(), "/sbin".into()]).any(|dir| dir.join(program).is_file())
}

/// Turns the probed `facts` into the checklist for the user. `has` tells whether a program is installed.
fn findings(
    facts: &HostCapabilities,
    qemu: &Path,
    uefi: Result<&str, impl Display>,
    has: impl Fn(&str) -> bool,
) -> Vec<CheckView> {
    let passed = |what, found| CheckView::new(what, CheckState::Ok, found, "");
    let mut all = vec![passed("kernel", format!("Linux {}", facts.kernel))];
    all.push(if facts.qemu.is_empty() {
        let todo = "apt install qemu-system-x86, or give another path with --qemu";
        CheckView::new("QEMU", CheckState::Missing, format!("{} does not run", qemu.display()), todo)
    } else {
        passed("QEMU", facts.qemu.clone())
    });

    all.push(if facts.accelerator == "kvm" {
        passed("processors", format!("{}, with KVM", facts.processors))
    } else {
        let todo = "enable virtualisation in the host's firmware, and run `modprobe kvm_intel` or `modprobe kvm_amd`";
        let found = format!("{}, without KVM: QEMU emulates them, and guests are many times slower", facts.processors);
        CheckView::new("processors", CheckState::Optional, found, todo)
    });

    // Live migration must know which pages a guest writes. The field holds the reason why the kernel cannot tell.
    all.push(if facts.dirty_tracking_error.is_empty() {
        passed("moving VMs", "the kernel can track the guests' writes".to_owned())
    } else {
        CheckView::new("moving VMs", CheckState::Missing, facts.dirty_tracking_error.clone(), "")
    });

    all.extend(facts.missing_reasons().map(|reason| {
        // Without the fence no VM gets a NIC; the other deficiencies only weaken guest confinement.
        let state =
            if facts.missing_reason(FENCE) == Some(reason) { CheckState::Missing } else { CheckState::Optional };
        CheckView::new("guests", state, reason.to_owned(), "")
    }));

    all.push(if facts.bridges.is_empty() {
        let todo = "create a bridge on a NIC of this host, with the same name on every node (docs/start.md, \
                    \"A bridge that lasts a reboot\")";
        CheckView::new("bridges", CheckState::Optional, "none: guests have no network".to_owned(), todo)
    } else {
        passed("bridges", facts.bridges.join(", "))
    });

    all.push(match uefi {
        Ok(build) => passed("UEFI", build.to_owned()),
        Err(reason) => CheckView::new("UEFI", CheckState::Optional, reason.to_string(), "apt install ovmf"),
    });

    for (program, purpose, state, package) in PROGRAMS {
        if !has(program) {
            let found = format!("{program} is not installed");
            all.push(CheckView::new(purpose, state, found, &format!("apt install {package}")));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed_checks(facts: &HostCapabilities, uefi: Result<&str, &str>, has: bool) -> Vec<(String, CheckState)> {
        let all = findings(facts, Path::new("/usr/bin/qemu"), uefi, |_| has);
        assert!(all.iter().all(|view| view.state != CheckState::Ok || view.todo.is_empty()), "{all:?}");
        all.into_iter().filter(|view| view.state != CheckState::Ok).map(|view| (view.what, view.state)).collect()
    }

    #[test]
    fn missing_host_features_are_reported() {
        let bare = HostCapabilities::default().with_missing(FENCE, "VMs with NICs cannot run here");
        let lacks = failed_checks(&bare, Err("there is no UEFI firmware"), false);
        for needed in ["QEMU", "guests", "finding devices"] {
            assert!(lacks.contains(&(needed.to_owned(), CheckState::Missing)), "{needed}: {lacks:?}");
        }
        for optional in ["processors", "bridges", "UEFI", "import and export of images"] {
            assert!(lacks.contains(&(optional.to_owned(), CheckState::Optional)), "{optional}: {lacks:?}");
        }
    }

    #[test]
    fn complete_host_passes_all_checks() {
        let kvm =
            HostCapabilities { qemu: "QEMU 10.0.2".into(), accelerator: "kvm".into(), ..HostCapabilities::default() };
        let complete = HostCapabilities { bridges: vec!["br0".into()], ..kvm };
        assert_eq!(failed_checks(&complete, Ok("2022.11"), true), []);
    }
}
