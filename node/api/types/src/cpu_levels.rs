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

/// True if a VM's CPU model is that of the level `name`. The cluster adds the flags that all its hosts have.
#[must_use]
pub fn is_of_cpu_level(model: &str, name: &str) -> bool {
    CPU_LEVELS.iter().any(|(level, flags)| level.eq_ignore_ascii_case(name) && model.starts_with(flags))
}
