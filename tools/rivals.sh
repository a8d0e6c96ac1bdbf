#!/usr/bin/env bash
# Build the overlays that the benchmarks compare Weftnet with: build/rivals/{wireguard,nebula,nebula-cert}.
#
# bench/rivals/go pins their versions. Each program has its own Go module, so that it gets the dependencies that its
# authors chose. The first build takes about two minutes on two cores. `python -m bench` runs this script.
set -euo pipefail
cd "$(dirname "$0")/.."
sources=$PWD/bench/rivals/go
store=$PWD/build/rivals
mkdir -p "$store"
exec 9>"$store/.lock"
flock 9

say() {
    printf 'rivals: %s\n' "$*" >&2
}

stamp=$(cat "$sources"/*/go.{mod,sum} | sha256sum | cut -c1-32)
if [[ -e $store/.built && $(<"$store/.built") == "$stamp" ]]; then
    exit 0
fi

source tools/go.sh
use_go "$sources"/*/go.mod
for module in "$sources"/*/; do
    say "building $(basename "$module")"
    nice -n 10 "$go" build -C "$module" -o "$store/" tool
done
"$go" env GOVERSION >"$store/go-version"
echo "$stamp" >"$store/.built"
