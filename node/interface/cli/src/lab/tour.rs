//! The tour that `pollux lab up` prints: commands that create a VM, protect it and kill its host. They work verbatim,
//! in this order.

use std::path::{Path, PathBuf};

use pollux_lab::LabStatus;

use super::shell_env::quote;

/// Directory of the small test guest in the package.
pub(crate) const PACKAGED_GUEST_DIR: &str = "/usr/share/pollux/guest";
/// Its directory in a checkout.
const BUILT_GUEST_DIR: &str = "deploy/guest/out";
/// Its kernel and initramfs.
const GUEST_FILES: [&str; 2] = ["vmlinuz", "initrd.img"];
/// Smallest cluster that protects VMs (safety rule 21).
const PROTECTION_NODES_MIN: usize = 3;

/// The test guest of the checkout in which `program` was built, or the package's.
pub(crate) fn find_guest(program: &Path) -> Option<PathBuf> {
    let built = program.ancestors().skip(1).map(|dir| dir.join(BUILT_GUEST_DIR));
    built.chain([PathBuf::from(PACKAGED_GUEST_DIR)]).find(|dir| GUEST_FILES.iter().all(|file| dir.join(file).exists()))
}

/// The tour of a new lab. `program` is how the shell initially invokes this binary.
pub(super) fn text(status: &LabStatus, program: &str, guest: Option<&Path>) -> String {
    let name_flag = status.name.flag();
    // Use the last node's daemon, because the tour kills another.
    let api_node = status.nodes.last().map(|node| node.name.as_str()).unwrap_or_default();
    let mut parts =
        vec![format!("Use {api_node}'s daemon from this shell:\n  eval $({program} lab env{name_flag} {api_node})\n")];
    if let Some(guest) = guest {
        let [kernel, initrd] = GUEST_FILES.map(|file| quote(&guest.join(file).display().to_string()));
        parts.push(format!(
            "Create a first guest, which answers at 10.78.0.10, and open its console; Ctrl-] detaches:\n  pollux vm \
             create web --wait --node n1 --nic br0 --kernel {kernel} --initrd {initrd} --append 'console=ttyS0 quiet \
             pollux.ip=10.78.0.10/24'\n  pollux vm console web\n"
        ));
        if status.nodes.len() > 1 {
            parts.push("Migrate it while it runs:\n  pollux vm migrate web --to n2\n".to_owned());
        }
        if status.nodes.len() >= PROTECTION_NODES_MIN {
            parts.push(format!(
                "Protect it, and kill its host while a client talks to it:\n  \
                 pollux vm protect web lockstep\n  \
                 pollux lab exec{name_flag} lan -- ping -q -i 0.2 -w 10 10.78.0.10 &\n  \
                 pollux lab kill{name_flag} n2\n  \
                 wait $!\n  \
                 pollux vm show web\n"
            ));
        }
    } else {
        parts.push(
            "Pollux's Debian package includes a small test guest for a first VM; in a checkout `deploy/guest/build` \
             builds it. To use your own kernel: `pollux vm create --help`\n"
                .to_owned(),
        );
    }
    parts.push(format!(
        "For all this in a browser, and a VM from an installer's ISO image: `{program} lab web{name_flag}`\n"
    ));
    format!("\n{}", parts.join("\n"))
}

#[cfg(test)]
pub(super) mod tests {
    use pollux_lab::{LabDaemonState, LabNodeStatus};

    use super::*;

    pub(in crate::lab) fn lab(name: &str, nodes: u8) -> LabStatus {
        let node = |number: u8| LabNodeStatus {
            name: format!("n{number}"),
            address: format!("10.77.0.{number}:7700").parse().unwrap(),
            namespace: format!("plx-{name}-n{number}"),
            dir: format!("/run/pollux-lab/{name}/n{number}").into(),
            daemon: LabDaemonState::Running { pid: 4711 },
        };
        let dir = format!("/run/pollux-lab/{name}").into();
        LabStatus { name: name.parse().unwrap(), dir, nodes: (1..=nodes).map(node).collect(), cuts: Vec::new() }
    }

    /// The commands, one a line.
    fn commands(text: &str) -> Vec<&str> {
        text.lines().filter_map(|line| line.strip_prefix("  ")).collect()
    }

    #[test]
    fn tour_kills_host_of_protected_vm() {
        let output = text(&lab("lab", 3), "pollux", Some(Path::new("/guest")));
        let [env, create, _, migrate, protect, client, kill, wait, show] = commands(&output)[..] else {
            panic!("{output}")
        };
        assert_eq!(env, "eval $(pollux lab env n3)");
        assert!(create.contains("--node n1") && create.contains("--kernel /guest/vmlinuz"), "{create}");
        assert_eq!([migrate, protect], ["pollux vm migrate web --to n2", "pollux vm protect web lockstep"]);
        assert!(client.starts_with("pollux lab exec lan -- ping") && client.ends_with(" &"), "{client}");
        assert_eq!([kill, wait, show], ["pollux lab kill n2", "wait $!", "pollux vm show web"]);
    }

    #[test]
    fn tour_omits_steps_the_lab_cannot_run() {
        let guest = Some(Path::new("/guest"));
        let tour = |nodes, guest| text(&lab("demo", nodes), "/x/pollux", guest);
        assert!(tour(3, guest).contains("pollux lab kill --name demo n2"));
        let two = tour(2, guest);
        assert!(two.contains("vm migrate") && !two.contains("lockstep") && !two.contains("lab kill"), "{two}");
        assert!(!tour(1, guest).contains("vm migrate"));
        let without = tour(3, None);
        assert_eq!(commands(&without), ["eval $(/x/pollux lab env --name demo n3)"]);
        assert!(without.contains("deploy/guest/build"), "{without}");
    }
}
