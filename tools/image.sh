#!/usr/bin/env bash
# Build the image of a node as the OCI archive build/weftnet.tar, which docker load also accepts.
#
#   tools/image.sh                                        based on a Debian 12 that debootstrap installs
#   BASE=docker.io/library/debian:12-slim tools/image.sh  based on another image, local or from a registry
#   ARCH=arm64 tools/image.sh                             for another CPU family: build/weftnet-arm64.tar
#   tools/image.sh /TREE                                  from an earlier release unpacked in /TREE: /TREE/weftnet.tar
#
# Needs root. Run tools/setup.sh image first. podman keeps its layers in the user's cache, apart from the
# machine's other images, and its mounts in a namespace that ends with the script.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
source tools/cache.sh
if [[ -z ${WEFT_IMAGE_MOUNTS:-} ]]; then
    [[ $(id -u) -eq 0 ]] || die "needs root: run it with sudo"
    export WEFT_IMAGE_MOUNTS=private
    delegate_cgroups # before the PID namespace of tools/emulate.sh hides the processes to move
    [[ -z $cross ]] || exec tools/emulate.sh "$0" "$@"
    exec unshare --mount --propagation private "$0" "$@"
fi
release=bookworm # the Containerfile names packages of this release
image=build/weftnet${cross:+-$arch}.tar
if [[ -n ${1:-} ]]; then
    work=$1/build image=$1/weftnet.tar
    version=$(sed -n 's/^appVersion: //p' "$1/deploy/helm/weftnet/Chart.yaml")
    commit() { :; }
fi
tree=${1:-.}
use_entry "image-$arch" "$(archive_date)"
store=$entry
mkdir -p "$store" "$work"
# podman's run-time state must not outlive the mounts, and its path may have 50 characters at most.
mount -t tmpfs tmpfs /dev/shm
podman() { podman_in "$store" --runroot /dev/shm/run --tmpdir /dev/shm/tmp "$@"; }

# Print the address of a Debian archive from this machine's apt, or nothing if apt has none.
archive_of() {
    apt-get indextargets --format '$(REPO_URI)' "Label: $1" 2>/dev/null | sort -u | head -n 1
}

# Import a Debian with the archives and the proxies of this machine's apt: make_base NAME ARCHITECTURE
make_base() {
    local archive security root=$store/root
    ! podman image exists "$1" || return 0
    archive=$(archive_of Debian)
    security=$(archive_of Debian-Security)
    say "Debian $release for $2 by debootstrap"
    rm -rf "$root"
    # In the user namespace of tools/emulate.sh, debootstrap may not make devices, as in LXC.
    env ${cross:+container=lxc} unshare --mount debootstrap --arch="$2" --variant=minbase "$release" "$root" \
        ${archive:+"$archive"} >"$store/debootstrap.log" 2>&1 || {
        tail -n 20 "$store/debootstrap.log" >&2
        die "debootstrap failed; see $store/debootstrap.log"
    }
    [[ -z $archive ]] || echo "deb $archive $release-updates main" >>"$root/etc/apt/sources.list"
    [[ -z $security ]] || echo "deb $security $release-security main" >>"$root/etc/apt/sources.list"
    apt-config dump | grep -E '^Acquire::(http|https|Check)[-:A-Za-z]* "[^"]+";$' \
        >"$root/etc/apt/apt.conf.d/90host" || true
    rm -rf "$root"/var/cache/apt/archives/*.deb
    tar -C "$root" --one-file-system -c . | podman import --quiet --os linux --arch "$2" - "$1" >/dev/null
    rm -rf "$root"
}

base=${BASE:-localhost/weftnet-base:$release-$arch}
build_base=${BASE:-localhost/weftnet-base:$release-$host_arch}
if [[ -z ${BASE:-} ]]; then
    make_base "$build_base" "$host_arch"
    make_base "$base" "$arch"
elif [[ -n $cross ]]; then
    podman pull --quiet --platform "linux/$host_arch" "$BASE" >/dev/null
fi
# Given a name, podman 4 looks for an image of the target's CPU, whatever the stage asks for.
[[ -z $cross ]] || build_base=$(podman image inspect --format '{{.Id}}' "$build_base")

secrets=()
[[ ! -r /etc/pip.conf ]] || secrets+=(--secret "id=pip.conf,src=/etc/pip.conf")
certificates=/etc/ssl/certs/ca-certificates.crt
[[ ! -r $certificates ]] || secrets+=(--secret "id=certificates,src=$certificates")

build() {
    podman build --layers --platform "linux/$arch" --build-arg BASE="$base" --build-arg BUILD_BASE="$build_base" \
        --build-arg VERSION="$version" --build-arg COMMIT="$(commit)" ${GOPROXY:+--build-arg "GOPROXY=$GOPROXY"} \
        --network host --isolation oci --ulimit nofile=1024:1024 --ulimit nproc=1000:1000 "${secrets[@]}" \
        "$@" "$tree" >>"$work/image.log" 2>&1 || {
        tail -n 30 "$work/image.log" >&2
        die "the build failed; see $work/image.log"
    }
}

name=localhost/weftnet:$version
say "building $name for $arch"
rm -f "$work/image.log"
# A tag on each stage protects its layers when those of earlier builds are pruned.
mapfile -t stages < <(sed -n 's/^FROM .* AS //p' Containerfile)
[[ $tree == . ]] || stages=()
for stage in "${stages[@]}"; do build --target "$stage" --tag "localhost/weftnet-stage:$stage"; done
build --tag "$name"
podman image prune --force --filter until=3h >/dev/null
id=$(podman image inspect --format '{{.Id}}' "$name")
if [[ ! -e $image ]] || ! stamp_is "$work/.image" "$id"; then
    rm -f "$image"
    podman save --quiet --format oci-archive --output "$image" "$name" >/dev/null
    python3 tools/docker_manifest.py "$image" "$name"
    echo "$id" >"$work/.image"
fi
size=$(podman image inspect --format '{{.Size}}' "$name")
say "$image: $name, $((size / 1000000)) MB unpacked, $(($(stat -c %s "$image") / 1000000)) MB packed"
