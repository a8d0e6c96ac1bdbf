#!/bin/sh
# This script replaces the programs with which Debian's packages enable and start their services.
#
# It is on the PATH, under each of those programs' names, only while the set-up runs dpkg. Unlike a policy-rc.d, this
# script also keeps services from starting at the next boot, and leaves nothing behind if the set-up is interrupted.
[ "${0##*/}" = deb-systemd-helper ] || exit 0
for word; do
    shift
    # A unit that is recorded but not enabled stays disabled when its package is upgraded.
    [ "$word" != enable ] || word=update-state
    set -- "$@" "$word"
done
exec /usr/bin/deb-systemd-helper "$@"
