#!/bin/sh
# Take the place of the programs by which Debian's packages enable and start their services.
#
# Only the set-up's own run of dpkg has it on its PATH, under each of their names. Unlike a policy-rc.d, it
# also keeps services from starting at the next boot, and an interrupted set-up leaves nothing behind.
[ "${0##*/}" = deb-systemd-helper ] || exit 0
for word; do
    shift
    # A unit that is recorded but not enabled stays disabled when its package is upgraded.
    [ "$word" != enable ] || word=update-state
    set -- "$@" "$word"
done
exec /usr/bin/deb-systemd-helper "$@"
