#!/usr/bin/env bash
# Install and build everything that the given make targets need: tools/setup.sh TARGET...
#
# tools/setup/needs.sh lists the targets, and docs/internals/testing.md#the-set-up says what the set-up may do to a machine.
# The script prints its whole plan before it installs anything. If something that only some tests need is
# unavailable, the script continues without it, unless WEFT_NO_SKIPS=1 is set.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${1:?usage: tools/setup.sh TARGET...; tools/setup/needs.sh lists them}"
[[ $1 != test-arm64 ]] || export ARCH=arm64
source tools/common.sh
source tools/cache.sh
source tools/setup/needs.sh
source tools/setup/plan.sh
source tools/setup/debian.sh
source tools/setup/python.sh
source tools/setup/conda.sh
source tools/setup/nfpm.sh

for target in "$@"; do add_needs "$target"; done

mkdir -p build/bin
one_at_a_time setup

plan_debian
plan_conda
plan_nfpm
plan_python
show_plan

provide_debian
provide_conda
provide_python
provide_nfpm
[[ -z ${wants[tree]:-} ]] || build_tree

if [[ -n ${wants[actionlint]:-} && ! -x build/tools/bin/actionlint ]]; then
    say "building actionlint"
    GOBIN=$PWD/build/tools/bin CGO_ENABLED=0 go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.7 \
        2>build/actionlint.log || die "$(tail -n 20 build/actionlint.log)"
fi
if [[ -n ${wants[br_netfilter]:-} && ! -d /proc/sys/net/bridge ]]; then
    modprobe br_netfilter || die "the tests need the kernel module br_netfilter; in a container, mount /lib/modules"
fi
remove_entries -mtime +30
