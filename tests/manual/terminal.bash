# shellcheck shell=bash
# Runs commands on a terminal, like a user who follows the manual. Sourced by the scripts in this directory.

# in_terminal TRANSCRIPT SECONDS COMMANDS [TEXT KEY]...
#
# Runs COMMANDS in one shell with job control, which stops at the first that fails, or after SECONDS. Each KEY is pressed, in this order, once its TEXT
# has appeared. Everything on the terminal goes to the file TRANSCRIPT, whose end is shown on failure.
in_terminal() {
    local transcript=$1 seconds=$2 status=0
    printf '%s\n' "$3" > "$transcript.commands"
    shift 3
    : > "$transcript"
    {
        while [ ! -e "$transcript.ended" ]; do
            if [ $# -gt 0 ] && grep -qaF -- "$1" "$transcript"; then
                printf '%s' "$2"
                shift 2
            fi
            sleep 0.1
        done
    } | {
        SHELL=/bin/sh timeout --foreground "$seconds" script --quiet --return --flush --command "bash -emv '$transcript.commands'" "$transcript" > /dev/null || status=$?
        touch "$transcript.ended"
        [ "$status" = 0 ] || { tail -n 60 "$transcript"; echo "the last command above exited with $status"; } >&2
        [ "$status" = 0 ]
    }
}
