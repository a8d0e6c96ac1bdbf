# This part of tools/setup.sh prints the plan before the set-up acts, and handles requirements that are unavailable.
# shellcheck shell=bash

plan=()

announce() { # WHAT NAME...: add a line to the plan, unless there is no name
    (($# == 1)) || plan+=("$1: ${*:2}")
}

show_plan() {
    ((${#plan[@]})) || return 0
    say "this will remove no package, start no service, and"
    printf '  - %s\n' "${plan[@]}"
}

do_without() { # WHAT CAUSE
    [[ ${WEFT_NO_SKIPS:-} != 1 ]] || die "WEFT_NO_SKIPS=1 needs $1: $2"
    say "continuing without $1: $2"
}
