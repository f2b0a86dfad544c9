# shellcheck shell=bash
# A throwaway overlay of this machine's root file system, for tests that install or remove packages. Only the checkout and
# cargo's cache are written to. Sourced; needs $root, the checkout.

# Runs a command in a new overlay.
in_overlay() {
    local work status=0
    work=$(mktemp -d --tmpdir=/var/tmp)
    # The mounts end with the last process of this namespace.
    root=${root:?} unshare --mount bash -euc "$(declare -f enter_overlay)"'; enter_overlay "$@"' - "$work" "$@" || status=$?
    rm -rf --one-file-system "$work"
    return "$status"
}

enter_overlay() {
    local work=$1 resolver place
    mkdir "$work"/{changes,tree,tmp,var-tmp}
    chmod 1777 "$work"/{tmp,var-tmp}
    mount -t tmpfs tmpfs "$work/changes"
    mkdir "$work"/changes/{upper,work}
    mount -t overlay overlay -o "lowerdir=/,upperdir=$work/changes/upper,workdir=$work/changes/work" "$work/tree"
    mount --bind "$work/tmp" "$work/tree/tmp"
    mount --bind "$work/var-tmp" "$work/tree/var/tmp"
    # A /run of its own hides this machine's systemd from the packages' scripts, and its labs from the commands.
    mount -t tmpfs tmpfs "$work/tree/run"
    resolver=$(realpath /etc/resolv.conf)
    [[ $resolver != /run/* ]] || install -D --mode 644 "$resolver" "$work/tree$resolver"
    for place in /proc /sys /dev "${CARGO_HOME:-$HOME/.cargo}" "${RUSTUP_HOME:-$HOME/.rustup}" "$root" "${CARGO_TARGET_DIR:-$root}"; do
        [ ! -d "$place" ] || mount --rbind --mkdir "$place" "$work/tree$place"
    done
    echo 'APT::Get::Assume-Yes "true";' > "$work/tree/etc/apt/apt.conf.d/99pollux-overlay"
    exec chroot "$work/tree" "${@:2}"
}
