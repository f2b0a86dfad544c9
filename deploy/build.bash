# shellcheck shell=bash
# Settings of the shared build (deploy/build), and of the others. Sourced at the top of the checkout.

target=${CARGO_TARGET_DIR:-$PWD/target}
PATH=$target/tools/bin:$PATH

# Cargo for the shared build. With another environment it would compile the workspace again.
# AWS-LC takes its seed from the kernel here: collecting CPU jitter in each of the tests' processes costs a CPU minute per run.
shared_cargo() {
    AWS_LC_SYS_NO_JITTER_ENTROPY=1 RUSTC_WORKSPACE_WRAPPER=$PWD/deploy/lint-rustc CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} cargo "$@"
}
# Cargo for the two debug builds of other sources, the last release and `cargo install`, which share their dependencies.
plain_cargo() { CARGO_TARGET_DIR=$target/plain CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo "$@"; }
