# The user's cache of downloads and builds, which all checkouts share.
# shellcheck shell=bash

cache=$(realpath -m "${WEFT_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/weftnet}")/uid-$EUID
# Part of the key of whatever comes from Debian's archive, whose packages change under one name.
month=$(date -u +%Y-%m)

# use_entry NAME KEY...: set $entry to a path in the cache, and lock it until this shell ends.
use_entry() {
    local fd
    entry=$cache/$1-$(printf '%s\n' "${@:2}" | sha256sum | cut -c1-16)
    mkdir -p "$cache"
    exec {fd}>"$entry.lock" # its modification time is that of the last use
    flock "$fd"
}
