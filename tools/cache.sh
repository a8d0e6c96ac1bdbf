# Scripts source this file to use the user's cache of downloads and builds, which all checkouts share.
# Ref: docs/internals/testing.md#the-cache.
# shellcheck shell=bash disable=SC2034

cache=${WEFT_CACHE:-${XDG_CACHE_HOME:-~/.cache}/weftnet}
# sudo may keep HOME, and an account may have no home that it can write to.
existing=$(realpath -m "$cache")
while [[ ! -e $existing ]]; do existing=$(dirname "$existing"); done
[[ -n ${WEFT_CACHE:-} || (-O $existing && -w $existing) ]] || cache=build/cache
cache=$(realpath -m "$cache")/uid-$EUID

# Print a part of the key of whatever comes from Debian's archive, whose packages change under one name.
# It lasts 30 days from its first use; a calendar month would also discard what was built an hour ago.
archive_date() {
    local stamp=$cache/archive-date
    mkdir -p "$cache"
    [[ -e $stamp && -n $(find "$stamp" -mtime -30) ]] || touch "$stamp"
    date -u -r "$stamp" +%F
}

entry_path() { # NAME KEY...
    echo "$cache/$1-$(printf '%s\n' "${@:2}" | sha256sum | cut -c1-16)"
}

# use_entry NAME KEY...: set $entry to a path in the cache, and lock it until this shell ends.
use_entry() {
    local fd
    entry=$(entry_path "$@")
    mkdir -p "$cache"
    exec {fd}>"$entry.lock" # its modification time is that of the last use
    flock "$fd"
}

# fill_entry COMMAND...: unless $entry exists, run the command with a new directory as its last argument,
# and make that directory the entry. An interrupted command leaves no entry.
fill_entry() {
    [[ ! -d $entry ]] || return 0
    rm -rf --one-file-system "$entry.new"
    mkdir "$entry.new"
    "$@" "$entry.new" && mv "$entry.new" "$entry"
}

# remove_entries [TEST...]: remove the entries that are not in use, and whose locks pass these tests of find.
remove_entries() {
    local lock
    [[ -d $cache ]] || return 0
    # The empty lock files stay: another process may have opened one, and be about to lock it.
    find "$cache" -maxdepth 1 -name '*.lock' "$@" | while IFS= read -r lock; do
        [[ -e ${lock%.lock} || -e ${lock%.lock}.new ]] || continue
        flock --nonblock --conflict-exit-code 0 "$lock" bash -ec \
            'rm -rf --one-file-system "$0.new"; [[ ! -e $0 ]] || mv "$0" "$0.new"; rm -rf --one-file-system "$0.new"' \
            "${lock%.lock}"
    done
}

# Compile through ccache, if the set-up of the tests has provided it. Checkouts in any place share its results.
use_ccache() {
    export CCACHE_DIR=$cache/ccache CCACHE_MAXSIZE=500M CCACHE_BASEDIR=$PWD CCACHE_NOHASHDIR=1
    mkdir -p "$cache"
    touch "$CCACHE_DIR.lock"
    PATH=$PWD/build/ccache:$PATH
}
