//! The machine type and CPU model of a new VM.
//!
//! The defaults are the best that every node supports now, so that the VM can run anywhere: the machine type of the
//! oldest QEMU, and the newest named CPU model that all hosts run. If there is none, as without KVM or with two
//! vendors, it is the highest common x86-64 level. Distributions do not boot below their level: v2 for RHEL 9, v3 for
//! RHEL 10. CPU vulnerability mitigation flags are added if all hosts have them, and so are other useful flags unless
//! the user names a level. A VM keeps the machine type and CPU model that it was created with.

use std::collections::BTreeSet;

use pollux_api::{CPU_LEVELS, split_cpu_flags, without_cpu_flags};
use pollux_state::{
    ClusterState,
    feature_level::{HARDWARE_VERSIONS_SINCE, LARGE_GUESTS_SINCE, LONG_CPUS_SINCE},
    node::HostCapabilities,
};

/// The newest machine type that Pollux was tested with, as the version of the QEMU that introduced it. QEMU drops a
/// machine type six years after its introduction.
const NEWEST: (u32, u32) = (10, 0);
/// The oldest QEMU that Pollux works with.
const OLDEST: (u32, u32) = (7, 2);

/// The default CPU model for a graphical installer.
const GRAPHICAL: &str = "graphical";

/// Chooses the machine type and the CPU model of a VM. Empty: the best that all nodes have. `cpu` may also be a level,
/// and either may be followed by flags.
pub(crate) fn machine_and_cpu(state: &ClusterState, machine: String, cpu: String) -> (String, String) {
    let hosts = || state.nodes.values().map(|node| &node.capabilities);
    let (model, own_flags) = split_cpu_flags(&cpu);
    let is_default = model.is_empty() || model.eq_ignore_ascii_case(GRAPHICAL);
    let (machine, mut chosen) = choose(hosts(), machine, model.to_owned());
    // A level may also be written out.
    let is_level = CPU_LEVELS.iter().any(|(_, level)| *level == chosen || *level == cpu);
    // A guest's kernel tells by family and model which mitigations it needs, and a level has those of a CPU of 2003.
    if state.level >= HARDWARE_VERSIONS_SINCE
        && is_default
        && let Some(model) = newest_common_model(hosts())
    {
        // Microcode updates switch TSX off, after which the VM would no longer start.
        chosen = format!("{model},-hle,-rtm");
    }
    let mut common = String::new();
    // An x86-64 level or the default gets the vulnerability mitigations that all hosts have. Older nodes reject such a
    // long string.
    if state.level >= LONG_CPUS_SINCE && is_level {
        common += &common_flags(hosts(), HostCapabilities::cpu_mitigations);
    }
    // Other features are added only by default: a user who names a level gets no more than that.
    if state.level >= LARGE_GUESTS_SINCE && is_default {
        common += &common_flags(hosts(), HostCapabilities::cpu_features);
    }
    (machine, without_cpu_flags(&chosen, own_flags) + own_flags + &without_cpu_flags(&common, own_flags))
}

fn newest_common_model<'a>(hosts: impl Iterator<Item = &'a HostCapabilities>) -> Option<&'a str> {
    let hosts: Vec<&HostCapabilities> = hosts.filter(|host| !host.qemu.is_empty()).collect();
    let is_common = |model: &&str| hosts.iter().all(|host| host.guest_cpu_models().any(|offered| offered == *model));
    hosts.first()?.guest_cpu_models().filter(is_common).last()
}

/// The CPU flags of one kind that all hosts have.
fn common_flags<'a, Flags: Iterator<Item = &'a str>>(
    hosts: impl Iterator<Item = &'a HostCapabilities>,
    kind: impl Fn(&'a HostCapabilities) -> Flags,
) -> String {
    // A node without QEMU runs no VMs, so it does not count.
    let flags = hosts.filter(|host| !host.qemu.is_empty()).map(|host| kind(host).collect::<BTreeSet<_>>());
    let common = flags.reduce(|common, of_host| &common & &of_host).unwrap_or_default();
    common.iter().flat_map(|flag| [",+", flag]).collect()
}

/// The oldest q35 type of hosts whose QEMUs all have a distribution's own types, such as `pc-q35-rhel9.4.0`.
fn vendor_machine<'a>(hosts: &[&'a HostCapabilities]) -> Option<&'a str> {
    let is_vendors = |q35: &&str| q35.strip_prefix("pc-q35-").is_some_and(|rest| rest.starts_with(char::is_alphabetic));
    let types: Vec<&str> = hosts.iter().map(|host| host.q35().filter(is_vendors)).collect::<Option<_>>()?;
    let numbers =
        |q35: &&str| q35.split(|letter: char| !letter.is_ascii_digit()).flat_map(str::parse).collect::<Vec<u32>>();
    types.into_iter().min_by_key(numbers)
}

/// The machine type and CPU model without extra flags. An empty one becomes the best that all hosts support, so that
/// the VM can run on each. A `cpu` that names no x86-64 level is passed on unchanged.
fn choose<'a>(hosts: impl Iterator<Item = &'a HostCapabilities>, machine: String, cpu: String) -> (String, String) {
    // Hosts that can run VMs.
    let hosts: Vec<&HostCapabilities> = hosts.filter(|host| !host.qemu.is_empty()).collect();
    let machine = if !machine.is_empty() {
        machine
    } else if let Some(machine) = vendor_machine(&hosts) {
        machine.to_owned()
    } else {
        let common = hosts.iter().filter_map(|host| host.qemu_version()).min().unwrap_or(OLDEST);
        // Never default to a type that Pollux was not tested with.
        let (major, minor) = common.clamp(OLDEST, NEWEST);
        format!("pc-q35-{major}.{minor}")
    };

    // `graphical` asks for the default model for a graphical installer. `tcg` is QEMU's emulation without KVM.
    let graphical = cpu.eq_ignore_ascii_case(GRAPHICAL);
    let level = if graphical && hosts.iter().any(|host| host.accelerator == "tcg") {
        // QEMU's emulation of AVX2 crashes graphical installers.
        // The first level, x86-64-v2, has no AVX2.
        Some(0)
    } else if graphical || cpu.is_empty() {
        let common = hosts.iter().map(|host| host.x86_64_level()).min().unwrap_or_default();
        // `CPU_LEVELS` begins with x86-64-v2.
        Some(usize::from(common.saturating_sub(2)).min(CPU_LEVELS.len() - 1))
    } else {
        CPU_LEVELS.iter().position(|(name, _)| name.eq_ignore_ascii_case(&cpu))
    };
    match level {
        Some(level) => (machine, CPU_LEVELS[level].1.to_owned()),
        None => (machine, cpu),
    }
}

#[cfg(test)]
mod tests {
    use pollux_state::limits::CPU_MAX;

    use super::*;

    fn choice(nodes: &[(&str, u8)], machine: &str, cpu: &str) -> (String, String) {
        let host = |(qemu, level): &(&str, u8)| {
            HostCapabilities { qemu: (*qemu).into(), ..HostCapabilities::default() }.with_x86_64_level(*level)
        };
        let hosts: Vec<HostCapabilities> = nodes.iter().map(host).collect();
        choose(hosts.iter(), machine.into(), cpu.into())
    }

    #[test]
    fn defaults_are_supported_by_every_node() {
        let old = "7.2.17 (Debian 1:7.2+dfsg-7)";
        let new = "10.0.2 (Debian 1:10.0.2+ds-2)";
        for (nodes, machine, level) in [
            (&[(new, 3), (new, 4)][..], "pc-q35-10.0", 1),
            (&[(new, 3), (old, 2)], "pc-q35-7.2", 0),
            // A witness runs no VMs.
            (&[(new, 3), ("", 0)], "pc-q35-10.0", 1),
            // Newer than any version that was tested.
            (&[("13.1.0", 3)], "pc-q35-10.0", 1),
            (&[], "pc-q35-7.2", 0),
        ] {
            assert_eq!(choice(nodes, "", ""), (machine.to_owned(), CPU_LEVELS[level].1.to_owned()), "{nodes:?}");
        }
    }

    #[test]
    fn mitigations_are_those_common_to_all_hosts() {
        let host = |flags: &[&str]| {
            HostCapabilities { qemu: "10.0.2".into(), ..HostCapabilities::default() }.with_cpu(
                "GenuineIntel",
                "6-85-7",
                flags,
            )
        };
        let hosts = [host(&["md-clear", "pcid", "ssbd"]), host(&["pcid", "ssbd"]), HostCapabilities::default()];
        assert_eq!(common_flags(hosts.iter(), HostCapabilities::cpu_mitigations), ",+pcid,+ssbd");
        let emulated = HostCapabilities { qemu: "10.0.2".into(), ..HostCapabilities::default() };
        assert_eq!(common_flags([&hosts[0], &emulated].into_iter(), HostCapabilities::cpu_mitigations), "");
    }

    #[test]
    fn named_model_is_the_newest_that_all_hosts_run() {
        let common = |offers: &[&[&str]]| {
            let qemu = || HostCapabilities { qemu: "10.0.2".into(), ..HostCapabilities::default() };
            let mut hosts: Vec<_> = offers.iter().map(|models| qemu().with_guest_cpu_models(models)).collect();
            // A witness.
            hosts.push(HostCapabilities::default());
            newest_common_model(hosts.iter()).map(str::to_owned)
        };
        let icelake = ["Haswell-v4", "Skylake-Server-v3", "Icelake-Server-v4"];
        assert_eq!(common(&[&icelake, &icelake[..2]]).as_deref(), Some("Skylake-Server-v3"));
        assert_eq!(common(&[&icelake, &["EPYC-v2"]]), None);
        assert_eq!(common(&[&icelake, &[]]), None);
    }

    #[test]
    fn a_distribution_with_its_own_machine_types_gets_the_oldest_of_them() {
        let machine = |types: &[&str]| {
            let host = |q35: &&str| HostCapabilities { qemu: "9.1.0".into(), ..Default::default() }.with_q35(q35);
            choose(types.iter().map(host).collect::<Vec<_>>().iter(), String::new(), String::new()).0
        };
        assert_eq!(machine(&["pc-q35-rhel10.0.0", "pc-q35-rhel9.6.0"]), "pc-q35-rhel9.6.0");
        assert_eq!(machine(&["pc-q35-9.1", "pc-q35-9.1"]), "pc-q35-9.1");
    }

    #[test]
    fn level_takes_flags() {
        let cpu = |cpu: &str| machine_and_cpu(&ClusterState::default(), String::new(), cpu.to_owned()).1;
        assert_eq!(cpu("x86-64-v3,+svm"), format!("{},+svm", CPU_LEVELS[1].1));
        assert_eq!(cpu("x86-64-v2,aes=off"), "qemu64,+pclmulqdq,+popcnt,+sse4.1,+sse4.2,+ssse3,aes=off");
        assert_eq!(cpu("host,+vmx"), "host,+vmx");
        assert_eq!(cpu(CPU_LEVELS[0].1), CPU_LEVELS[0].1);
    }

    #[test]
    fn explicit_choice_is_kept() {
        let nodes = [("10.0.2", 3)];
        let requested = ("pc-i440fx-7.2".to_owned(), "Skylake-Server,-hle".to_owned());
        assert_eq!(choice(&nodes, &requested.0, &requested.1), requested);
        assert_eq!(choice(&nodes, "", "X86-64-v2").1, CPU_LEVELS[0].1);
        assert!(CPU_LEVELS.iter().all(|(_, model)| model.len() <= CPU_MAX));
    }

    #[test]
    fn graphical_cpu_avoids_avx2_only_under_emulation() {
        for (accelerator, cpu, level) in [("tcg", "graphical", 0), ("kvm", "graphical", 1), ("tcg", "", 1)] {
            let host =
                HostCapabilities { qemu: "10.0.2".into(), accelerator: accelerator.into(), ..Default::default() };
            assert_eq!(choose([host.with_x86_64_level(3)].iter(), String::new(), cpu.into()).1, CPU_LEVELS[level].1);
        }
    }
}
