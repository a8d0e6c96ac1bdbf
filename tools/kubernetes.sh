#!/usr/bin/env bash
# Build the programs of the real Kubernetes for the demo and the tests: build/kubernetes/bin.
#
#   tools/kubernetes.sh            Kubernetes, etcd and containerd
#   tools/kubernetes.sh suites     upstream's test suites, and the programs of their pods
#
# The Go modules are those that tests/lab/kubernetes/go lists. The first build takes 10 to 20 minutes on two
# cores and 5 GB in Go's caches; the user's cache keeps the cluster's programs. tools/go.sh finds or
# installs Go. Run tools/setup.sh kubernetes first.
set -euo pipefail
cd "$(dirname "$0")/.."
sources=$PWD/tests/lab/kubernetes/go
store=$PWD/build/kubernetes
bin=$store/bin
mkdir -p "$bin"
exec 9>"$store/.lock"
flock 9

say() {
    printf 'kubernetes: %s\n' "$*" >&2
}

part=${1:-cluster}
stamp=$(find "$sources" -type f | LC_ALL=C sort | xargs cat | sha256sum | cut -c1-32)
if [[ -e $store/.$part && $(<"$store/.$part") == "$stamp" ]]; then
    exit 0
fi

source tools/cache.sh
source tools/go.sh

# ---- the programs ------------------------------------------------------------------------------------------
# Print the progress of a build: the compiler names each finished package on standard error.
show_progress() {
    local line finished=0
    while IFS= read -r line; do
        if [[ $line == *[\ :]* ]]; then # not the name of a package, but a message
            say "$line"
        elif ((++finished % 100 == 0)); then
            say "$1: $finished of $2 packages"
        fi
    done
}

build() { # NAME LDFLAGS PACKAGE...: build the programs of the module NAME in $sources
    local name=$1 flags=$2 total
    shift 2
    cd "$sources/$name"
    say "$name: downloading its modules"
    total=$("$go" list -deps "$@" | wc -l)
    say "$name: $total packages to build"
    nice -n 10 "$go" build -v -ldflags "-s -w $flags" -o "$bin/" "$@" 2> >(show_progress "$name" "$total")
}

build_suite() { # NAME PACKAGE: build the tests of a package as a program
    say "$1: building it takes some minutes at first"
    nice -n 10 "$go" test -c -vet=off -ldflags "-s -w $flags" -o "$bin/$1" "$2"
}

version=$(sed -n 's/^\tk8s.io\/kubernetes \(v[0-9.]*\)$/\1/p' "$sources/kube/go.mod")
IFS=. read -r major minor _ <<<"${version#v}"
flags="-X k8s.io/component-base/version.gitVersion=$version -X k8s.io/component-base/version.gitMajor=$major \
-X k8s.io/component-base/version.gitMinor=$minor"

build_cluster() { # DIRECTORY
    local bin=$1 name
    use_go "$sources"/*/go.mod && build runtime "" tool && build kube "$flags" . || return
    for name in etcd kube-apiserver kube-controller-manager kube-proxy kube-scheduler kubectl kubelet; do
        ln -s kube "$bin/$name"
    done
}

if [[ $part == suites ]]; then
    use_go "$sources"/*/go.mod
    build kube "" ./coredns tool
    build_suite e2e.test k8s.io/kubernetes/test/e2e
    build_suite policy.test sigs.k8s.io/network-policy-api/conformance
    # the suites need files of their modules: a CRD, names of images, certificates
    for module in k8s.io/kubernetes sigs.k8s.io/network-policy-api; do
        ln -sfn "$("$go" list -m -f '{{.Dir}}' "$module")" "$store/${module##*/}"
    done
else
    use_entry kubernetes "$stamp" "$flags" "$(uname -m)" "${WEFT_GOFLAGS:-}"
    fill_entry build_cluster
    cp -a --remove-destination "$entry/." "$bin"
fi
echo "$stamp" >"$store/.$part"
say "built: $(ls -x -w 1000 "$bin")"
