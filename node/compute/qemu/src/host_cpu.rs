//! The properties of the host CPU that running guests depend on.

use crate::QemuHardware;

/// A CPU model, and the flags beyond its x86-64 level that guests can get. Flags have QEMU's names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostCpuInfo {
    /// The vendor ID: `GenuineIntel`, `AuthenticAMD`.
    pub vendor: String,
    /// Family, model and stepping.
    pub model: String,
    /// Flags with which a guest kernel mitigates hardware vulnerabilities.
    pub mitigations: Vec<&'static str>,
    /// Flags that make a guest faster or harder to attack.
    pub features: Vec<&'static str>,
    /// The named CPU models of its vendor that it can give to guests, the oldest first.
    pub guest_models: Vec<&'static str>,
}

/// See QEMU, "Recommendations for KVM CPU model configuration on x86 hosts".
const INTEL_MITIGATIONS: [&str; 5] = ["md-clear", "pcid", "spec-ctrl", "ssbd", "stibp"];
const AMD_MITIGATIONS: [&str; 4] = ["amd-ssbd", "amd-stibp", "ibpb", "virt-ssbd"];
/// None of these adds to a vCPU's saved state beyond a register.
const FEATURES: [&str; 10] =
    ["adx", "erms", "fsgsbase", "invpcid", "pdpe1gb", "rdtscp", "sha-ni", "smap", "smep", "tsc-deadline"];
/// These tell a guest which vulnerabilities the CPU lacks, or mitigates cheaply. Without them it assumes the worst, and
/// pays for that in every system call. Not for AMD, where KVM only emulates them and Windows does not expect them.
const INTEL_FEATURES: [&str; 16] = [
    "arch-capabilities",
    "bhi-ctrl",
    "bhi-no",
    "fbsdp-no",
    "gds-no",
    "ibrs-all",
    "its-no",
    "mds-no",
    "pbrsb-no",
    "pschange-mc-no",
    "psdp-no",
    "rdctl-no",
    "rfds-no",
    "sbdr-ssdp-no",
    "ssb-no",
    "taa-no",
];
/// The same for AMD.
const AMD_FEATURES: [&str; 4] = ["auto-ibrs", "lfence-always-serializing", "null-sel-clr-base", "stibp-always-on"];

/// One of QEMU's models for each generation of servers with x86-64-v3, the oldest first. The versions are the first with
/// mitigations, and without TSX where there is one; microcode updates take TSX away.
const INTEL_MODELS: [&str; 7] = [
    "Haswell-v4",
    "Broadwell-v4",
    "Skylake-Server-v3",
    "Cascadelake-Server-v3",
    "Icelake-Server-v4",
    "SapphireRapids-v2",
    "GraniteRapids-v1",
];
/// Linux switches XSAVES off on Zen 1 and 2, so these versions lack it.
const AMD_MODELS: [&str; 5] = ["EPYC-v2", "EPYC-Rome-v4", "EPYC-Milan-v1", "EPYC-Genoa-v1", "EPYC-Turin-v1"];
/// A VM gets none of these, so its host need not have them.
const TSX: [&str; 2] = ["hle", "rtm"];

impl HostCpuInfo {
    /// The first processor of this host, with the flags and models that QEMU can give. The kernel's own list
    /// is no guide: Zen 1 has `ssbd`, but KVM has only `virt-ssbd`. `None`: the kernel does not describe the processor.
    #[must_use]
    pub fn detect(hardware: &QemuHardware) -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/cpuinfo").ok()?, hardware)
    }

    fn parse(cpuinfo: &str, hardware: &QemuHardware) -> Option<Self> {
        let value = |name: &str| {
            let mut lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
            lines.find(|(known, _)| known.trim() == name).map(|(_, value)| value.trim())
        };
        let vendor = value("vendor_id")?;
        let (mitigations, features, models): (&[&str], &[&str], &[&str]) = match vendor {
            "GenuineIntel" => (&INTEL_MITIGATIONS, &INTEL_FEATURES, &INTEL_MODELS),
            "AuthenticAMD" => (&AMD_MITIGATIONS, &AMD_FEATURES, &AMD_MODELS),
            "HygonGenuine" => (&AMD_MITIGATIONS, &AMD_FEATURES, &[]),
            _ => (&[], &[], &[]),
        };
        let offered =
            |flags: &[&'static str]| flags.iter().copied().filter(|flag| hardware.cpu_flags.contains(*flag)).collect();
        let runs = |model: &&str| {
            let lacks = hardware.cpu_models.get(*model);
            lacks.is_some_and(|lacks| lacks.iter().all(|feature| TSX.contains(&feature.as_str())))
        };
        Some(Self {
            vendor: vendor.to_owned(),
            model: format!("{}-{}-{}", value("cpu family")?, value("model")?, value("stepping")?),
            mitigations: offered(mitigations),
            features: offered(&[&FEATURES, features].concat()),
            guest_models: models.iter().copied().filter(runs).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTEL: &str = "processor\t: 0\nvendor_id\t: GenuineIntel\ncpu family\t: 6\nmodel\t\t: 85\nmodel name\t: Xeon\n\
                         stepping\t: 7\nflags\t\t: fpu ssse3 pcid ibrs ibpb stibp ssbd md_clear\n\nprocessor\t: 1\n";

    fn parse(cpuinfo: &str, available: &str) -> Option<HostCpuInfo> {
        let cpu_flags = available.split(' ').map(str::to_owned).collect();
        HostCpuInfo::parse(cpuinfo, &QemuHardware { cpu_flags, ..QemuHardware::default() })
    }

    #[test]
    fn host_offers_the_models_of_its_vendor_for_which_it_lacks_only_tsx() {
        let models = [
            ("Haswell-v4", vec![]),
            ("Icelake-Server-v4", vec!["hle", "rtm"]),
            ("SapphireRapids-v2", vec!["hle", "amx-tile"]),
            ("EPYC-v2", vec![]),
        ];
        let cpu_models = models.map(|(name, lacks)| (name.to_owned(), lacks.into_iter().map(str::to_owned).collect()));
        let hardware = QemuHardware { cpu_models: cpu_models.into(), ..QemuHardware::default() };
        assert_eq!(HostCpuInfo::parse(INTEL, &hardware).unwrap().guest_models, ["Haswell-v4", "Icelake-Server-v4"]);
    }

    #[test]
    fn cpuinfo_yields_the_model_and_qemu_the_flags() {
        let intel = parse(INTEL, "ssse3 pcid ssbd ibpb smep arch-capabilities").unwrap();
        assert_eq!((intel.vendor.as_str(), intel.model.as_str()), ("GenuineIntel", "6-85-7"));
        assert_eq!((intel.mitigations, intel.features), (vec!["pcid", "ssbd"], vec!["smep", "arch-capabilities"]));
        assert_eq!(parse("processor : 0\n", "smep"), None);
    }

    #[test]
    fn all_flags_fit_a_hosts_record_and_a_vms_cpu_setting() {
        let flags = [&FEATURES[..], &INTEL_FEATURES].concat();
        assert!(flags.join(" ").len() <= 256);
        // The longest x86-64 level has 128 bytes.
        assert!(128 + [&flags, &INTEL_MITIGATIONS[..]].concat().join(",+").len() + 2 <= 512);
    }

    #[test]
    fn zen_1_gets_only_the_flags_that_kvm_has() {
        let zen =
            parse(&INTEL.replace("GenuineIntel", "AuthenticAMD"), "ibpb virt-ssbd smep arch-capabilities").unwrap();
        assert_eq!((zen.mitigations, zen.features), (vec!["ibpb", "virt-ssbd"], vec!["smep"]));
    }
}
