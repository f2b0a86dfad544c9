//! The properties of the host CPU that running guests depend on.

/// A CPU model, and the vulnerability mitigations available to guests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostCpuInfo {
    /// The vendor ID: `GenuineIntel`, `AuthenticAMD`.
    pub vendor: String,
    /// Family, model and stepping.
    pub model: String,
    /// Mitigation flags that a guest kernel can use, by QEMU's names, sorted.
    pub mitigations: Vec<&'static str>,
}

/// QEMU's mitigation flags, each with the kernel's name of the host feature it needs. See QEMU, "Recommendations for
/// KVM CPU model configuration on x86 hosts".
const INTEL_MITIGATIONS: [(&str, &str); 5] =
    [("md-clear", "md_clear"), ("pcid", "pcid"), ("spec-ctrl", "ibrs"), ("ssbd", "ssbd"), ("stibp", "stibp")];
const AMD_MITIGATIONS: [(&str, &str); 3] = [("amd-ssbd", "ssbd"), ("amd-stibp", "stibp"), ("ibpb", "ibpb")];

impl HostCpuInfo {
    /// The first processor of this host. `None`: the kernel does not describe it.
    #[must_use]
    pub fn detect() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/cpuinfo").ok()?)
    }

    fn parse(cpuinfo: &str) -> Option<Self> {
        let value = |name: &str| {
            let mut lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
            lines.find(|(known, _)| known.trim() == name).map(|(_, value)| value.trim())
        };
        let vendor = value("vendor_id")?;
        let flags: Vec<&str> = value("flags")?.split_ascii_whitespace().collect();
        let known: &[(&str, &str)] = match vendor {
            "GenuineIntel" => &INTEL_MITIGATIONS,
            "AuthenticAMD" | "HygonGenuine" => &AMD_MITIGATIONS,
            _ => &[],
        };
        let mitigations =
            known.iter().filter(|(_, flag)| flags.contains(flag)).map(|(mitigation, _)| *mitigation).collect();
        let model = format!("{}-{}-{}", value("cpu family")?, value("model")?, value("stepping")?);
        Some(Self { vendor: vendor.to_owned(), model, mitigations })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpuinfo_yields_model_and_mitigations() {
        let intel = "processor\t: 0\nvendor_id\t: GenuineIntel\ncpu family\t: 6\nmodel\t\t: 85\nmodel name\t: Xeon\n\
                     stepping\t: 7\nflags\t\t: fpu ssse3 pcid ibrs ibpb stibp ssbd md_clear\n\nprocessor\t: 1\n";
        let known = HostCpuInfo::parse(intel).unwrap();
        assert_eq!((known.vendor.as_str(), known.model.as_str()), ("GenuineIntel", "6-85-7"));
        assert_eq!(known.mitigations, ["md-clear", "pcid", "spec-ctrl", "ssbd", "stibp"]);

        let amd = intel.replace("GenuineIntel", "AuthenticAMD").replace(" stibp", "");
        assert_eq!(HostCpuInfo::parse(&amd).unwrap().mitigations, ["amd-ssbd", "ibpb"]);
        assert_eq!(HostCpuInfo::parse("processor : 0\n"), None);
    }
}
