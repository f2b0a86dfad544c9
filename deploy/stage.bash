# shellcheck shell=bash
# Shared by the chapters of the demo: a lab that is removed whatever happens, a timeline, and instruments outside the guest.
# Sourced by deploy/chapters/*, which deploy/demo runs; not a program.
#
# In:  POLLUX (the program), PROBE (pollux-probe, with pollux-judge beside it), GUEST (directory with vmlinuz and initrd.img)
#
# Standard error goes to a log, whose end is shown if the script fails. With POLLUX_DEMO_VERBOSE=1 it is shown as it comes.
#
#   stage_open NODES [FLAG...]   brings up a lab with that many nodes; from here on, leaving the script cleans up
#   tell TEXT                    one line of the timeline, on standard output
#   on NODE COMMAND...           runs a command on a node
#   in_lan COMMAND...            runs a command where the clients are
#   value PATH                   prints one value of the JSON on standard input
#   instrument NAME COMMAND...   starts a pollux-probe instrument
#   mark NAME WINDOW             ends a window of one instrument and prints its report
#   start_ledger FLAG...         starts the instrument `ledger`, and waits until the guest has acknowledged a request
#   instrument_end NAME          ends one instrument; its reports are in $stage/NAME.json
#   total_of NAME PATH           prints one value of the last report of an instrument that has ended
#   must WHAT IS EXPECTED        prints one check of the chapter with its outcome
#   verdict VM [--boot ID]       judges the instruments' reports as `pollux chaos run` would
#   finish JSON                  ends the chapter with its result; fails if a check or the verdict has

set -euo pipefail
export LC_ALL=C

: "${POLLUX:?}" "${PROBE:?}" "${GUEST:?}"
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

# Longest wait for an instrument's report, in seconds: reading everything back takes at most twice its timeout.
report_timeout_s=90

stage=$(mktemp -d "${TMPDIR:-/tmp}/pollux-demo.XXXXXX")
lab=demo$$
lab_is_up=no
finished=no
begin=$EPOCHREALTIME
declare -A instrument_pid=() instrument_in=() instrument_out=()
# Options of pollux-judge, one for each instrument that was started.
reports=()

exec {terminal}>&2
[ -n "${POLLUX_DEMO_VERBOSE:-}" ] || exec 2> "$stage/log"

# Milliseconds since an earlier $EPOCHREALTIME.
milliseconds() { echo $(((${EPOCHREALTIME/./} - ${1/./}) / 1000)); }
seconds() { printf '%d.%d' $(($1 / 1000)) $(($1 % 1000 / 100)); }
tell() { printf '%5s s  %s\n' "$(seconds "$(milliseconds "$begin")")" "$*"; }
# Fails the chapter if the given $EPOCHREALTIME is at least a minute ago.
not_later_than() { (($(milliseconds "$1") < 60000)) || { tell "FAILED: waited a minute for $2"; exit 1; }; }
progress() { printf 'demo: %s\n' "$*" >&"$terminal"; }

stage_close() {
    local status=$? name left
    trap '' INT TERM HUP
    trap - EXIT
    set +e
    if [ "$status" != 0 ] && [ "$status" -lt 128 ] && [ "$finished" = no ] && [ -s "$stage/log" ]; then
        progress "a command failed; the last output of all commands:"
        tail -n 30 "$stage/log" >&"$terminal"
    fi
    for name in "${!instrument_pid[@]}"; do
        instrument_close "$name"
        kill "${instrument_pid[$name]}" 2> /dev/null
        wait "${instrument_pid[$name]}" 2> /dev/null
    done
    if [ "$lab_is_up" = yes ]; then
        if [ "$status" != 0 ] && [ -n "${POLLUX_DEMO_KEEP:-}" ]; then
            progress "POLLUX_DEMO_KEEP is set: the lab $lab stays; pollux lab down --name $lab ends it"
        else
            "$POLLUX" lab down --name "$lab" >&2 || progress "the lab $lab could not be taken down"
            if ! left=$("$root/deploy/leftovers" --lab "$lab"); then
                progress "this was left behind:"
                printf '%s\n' "$left" >&"$terminal"
                [ "$status" != 0 ] || status=1
            fi
        fi
    fi
    rm -rf "$stage"
    exit "$status"
}
trap stage_close EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
trap 'exit 129' HUP

stage_open() {
    # From now on there may be something to take down, also if bringing it up fails or is interrupted.
    lab_is_up=yes
    apart "$POLLUX" lab up --nodes "$@" --name "$lab" >&2
}

on() {
    local node=$1
    shift
    "$POLLUX" lab exec --name "$lab" "$node" -- "$@"
}
in_lan() { on lan "$@"; }
value() { "$PROBE" field "$1"; }

# The path of a node's network namespace. Matched by inode, not by name.
netns_of() {
    local inode path
    inode=$(on "$1" stat --dereference --format %i /proc/self/ns/net)
    for path in /run/netns/*; do
        if [ "$(stat --dereference --format %i "$path" 2> /dev/null)" = "$inode" ]; then
            echo "$path"
            return
        fi
    done
    progress "the network namespace of $1 was not found in /run/netns"
    return 1
}

# Closes the instruments' pipes, in a subshell: an instrument ends when its input does, so nothing else may hold that open.
close_pipes() {
    local name in out
    for name in "${!instrument_in[@]}"; do
        in=${instrument_in[$name]} out=${instrument_out[$name]}
        exec {in}>&- {out}<&-
    done
}

# Runs a command without this script's own descriptors, such as one that starts a daemon.
apart() (
    close_pipes
    exec {terminal}>&-
    exec "$@"
)

instrument() {
    local name=$1 in out
    shift
    mkfifo "$stage/$name.in" "$stage/$name.out"
    (
        close_pipes
        exec "$@" < "$stage/$name.in" > "$stage/$name.out"
    ) &
    instrument_pid[$name]=$!
    reports+=("--$name" "$stage/$name.json")
    exec {in}> "$stage/$name.in" {out}< "$stage/$name.out"
    instrument_in[$name]=$in
    instrument_out[$name]=$out
}

report() {
    local line
    if ! read -r -t "$report_timeout_s" line <&"${instrument_out[$1]}"; then
        progress "$1 gave no report within $report_timeout_s s, or ended"
        return 1
    fi
    printf '%s\n' "$line" | tee -a "$stage/$1.json"
}

mark() {
    echo "mark $2" >&"${instrument_in[$1]}"
    report "$1"
}

start_ledger() {
    local since=$EPOCHREALTIME acked
    instrument ledger "$POLLUX" lab exec --name "$lab" lan -- "$PROBE" ledger "$@"
    while true; do
        acked=$(mark ledger connecting | value acked)
        [ "$acked" = 0 ] || return 0
        not_later_than "$since" 'the guest to acknowledge a request'
        sleep 0.1
    done
}

instrument_close() {
    local in=${instrument_in[$1]:-}
    [ -z "$in" ] || exec {in}>&-
    unset "instrument_in[$1]"
}

instrument_end() {
    local out=${instrument_out[$1]}
    instrument_close "$1"
    report "$1" > /dev/null
    wait "${instrument_pid[$1]}"
    exec {out}<&-
    unset "instrument_pid[$1]" "instrument_out[$1]"
}

total_of() { tail -n 1 "$stage/$1.json" | value "$2"; }

failed=no
must() {
    local what=$1 is=$2 expected=$3
    if [ "$is" = "$expected" ]; then
        printf '%7s  %s: %s\n' ok "$what" "$is"
    else
        printf '%7s  %s: %s, but must be %s\n' FAILED "$what" "$is" "$expected"
        failed=yes
    fi
}
verdict() {
    local line
    line=$("$(dirname "$PROBE")/pollux-judge" "$@" "${reports[@]}") || failed=yes
    printf '%7s  %s\n' "${line%% *}" "${line#*  }"
}
finish() {
    finished=yes
    if [ -n "${RESULTS:-}" ]; then printf '%s\n' "$1" >> "$RESULTS"; else printf '%s\n' "$1"; fi
    [ "$failed" = no ]
}

# Instruments that measure time get real-time priority, where that is allowed: what is measured is the guest, and not how long
# the measuring process waited for a CPU.
# shellcheck disable=SC2034 # for chapters
promptly=()
! chrt --fifo 1 true 2> /dev/null || promptly=(chrt --fifo 1)
