//! Runs libFuzzer on the target named by `POLLUX_FUZZ_TARGET`. Built and run by `deploy/fuzz`.
#![no_main]
#![allow(unsafe_code, reason = "libFuzzer calls a function by its name in C")]

use std::{env, process, sync::LazyLock};

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::FuzzTarget;

static TARGET: LazyLock<FuzzTarget> = LazyLock::new(|| {
    let name = env::var("POLLUX_FUZZ_TARGET").unwrap_or_default();
    FuzzTarget::by_name(&name).unwrap_or_else(|| {
        eprintln!("pollux-fuzz: unknown target {name:?} in POLLUX_FUZZ_TARGET; see `deploy/fuzz --list`");
        process::exit(64);
    })
});

fuzz_target!(|bytes: &[u8]| (TARGET.run)(bytes));
