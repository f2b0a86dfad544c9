//! The CPU models that the levels of x86-64 stand for.

/// Levels of x86-64 as names of CPU models, each with QEMU's model and flags for it. AES and PCLMULQDQ belong to no
/// level, but every processor of the last ten years has them, and encryption is ten times slower without them. RDRAND
/// belongs to none either: without it a guest's kernel gathers randomness by itself, which emulated takes it a second.
///
/// "x86-64 psABI", section 3.1.1, "Processor Architecture".
pub const CPU_LEVELS: [(&str, &str); 2] = [
    ("x86-64-v2", "qemu64,+aes,+pclmulqdq,+popcnt,+sse4.1,+sse4.2,+ssse3"),
    (
        "x86-64-v3",
        "qemu64,+abm,+aes,+avx,+avx2,+bmi1,+bmi2,+f16c,+fma,+movbe,+pclmulqdq,+popcnt,+rdrand,+sse4.1,+sse4.2,+ssse3,+xsave,+xsaveopt",
    ),
];

/// True if a VM's CPU model is that of `setting`, which is a level with or without flags. The cluster adds the flags
/// that all its hosts have.
#[must_use]
pub fn is_of_cpu_level(model: &str, setting: &str) -> bool {
    let (name, own_flags) = split_cpu_flags(setting);
    let level = CPU_LEVELS.iter().find(|(level, _)| level.eq_ignore_ascii_case(name));
    level.is_some_and(|(_, level)| model.starts_with(&(without_cpu_flags(level, own_flags) + own_flags)))
}

/// The model of a CPU setting, and its flags with their leading comma.
#[must_use]
pub fn split_cpu_flags(cpu: &str) -> (&str, &str) {
    cpu.split_at(cpu.find(',').unwrap_or(cpu.len()))
}

/// Removes the flags that the user has set from `cpu`. QEMU ignores their order: `-flag` beats `+flag`, which beats
/// `flag=off`.
#[must_use]
pub fn without_cpu_flags(cpu: &str, own_flags: &str) -> String {
    let own: Vec<String> = own_flags.split(',').filter(|flag| !flag.is_empty()).map(flag_name).collect();
    cpu.split(',').filter(|part| !own.contains(&flag_name(part))).collect::<Vec<_>>().join(",")
}

/// `sse4-2` for each of `+sse4.2`, `-sse4_2` and `sse4-2=off`.
fn flag_name(flag: &str) -> String {
    let name = flag.split_once('=').map_or(flag, |(name, _)| name);
    name.trim_start_matches(['+', '-']).replace(['_', '.'], "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_flag_replaces_ours_in_any_spelling() {
        assert_eq!(without_cpu_flags("qemu64,+avx,+avx2,+sse4.2", ",avx2=off,-sse4_2"), "qemu64,+avx");
        assert_eq!(without_cpu_flags("Haswell-v4,-hle,-rtm", ",+hle"), "Haswell-v4,-rtm");
        assert_eq!(without_cpu_flags(",+smap,+smep", ",smep=off"), ",+smap");
        assert_eq!(without_cpu_flags(",+smap", ""), ",+smap");
    }

    #[test]
    fn level_is_recognised_with_its_flags() {
        let model = "qemu64,+pclmulqdq,+popcnt,+sse4.1,+sse4.2,+ssse3,aes=off,+svm,+ibpb";
        assert!(is_of_cpu_level(model, "x86-64-v2,aes=off,+svm"));
        assert!(!is_of_cpu_level(model, "x86-64-v2"));
        assert!(!is_of_cpu_level(CPU_LEVELS[0].1, "x86-64-v2,+svm"));
        assert!(is_of_cpu_level(CPU_LEVELS[0].1, "X86-64-v2"));
    }
}
