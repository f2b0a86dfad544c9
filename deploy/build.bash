# shellcheck shell=bash
# Settings of the shared build (deploy/build). Sourced at the top of the checkout.

target=${CARGO_TARGET_DIR:-$PWD/target}
PATH=$target/tools/bin:$PATH

# Cargo for that build. With another environment it would compile the workspace again.
shared_cargo() { RUSTC_WORKSPACE_WRAPPER=$PWD/deploy/lint-rustc CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} cargo "$@"; }
