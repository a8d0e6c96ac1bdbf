#!/usr/bin/env bash
# Upload what `make release` has made: the images to their registry, then all files to the code host.
#
#   tools/publish.sh [image|files]        (default: both)
#
# The image is pushed under the name in the release's manifest. Unless podman is logged in already, the script logs in
# with REGISTRY_USER and REGISTRY_PASSWORD. `gh` uploads the files to the release of the tag vVERSION, with GH_TOKEN.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
out=dist/release
[[ -e $out/weftnet-$version.tar.gz ]] || die "$out has no release $version; run make release"
(cd "$out" && sha256sum --check --quiet SHA256SUMS) || die "files in $out have changed; run make release"

publish_image() (
    name=$(sed -n 's/^ *image: //p' "$out/weave-net.yaml" | sort -u)
    [[ $name != localhost/* ]] || die "the manifest names no registry; run make release IMAGE=REGISTRY/NAME"
    store=$(mktemp -d)
    trap 'rm -rf --one-file-system "$store"' EXIT
    podman() { podman_in "$store" --storage-driver vfs "$@"; } # vfs mounts nothing
    if [[ -n ${REGISTRY_PASSWORD:-} ]]; then
        export REGISTRY_AUTH_FILE=$store/auth.json
        podman login --username "${REGISTRY_USER:?}" --password-stdin "${name%%/*}" <<<"$REGISTRY_PASSWORD"
    fi
    podman manifest create weftnet >/dev/null
    for archive in "$out"/weftnet-*-image-*.tar; do
        podman manifest add weftnet "oci-archive:$PWD/$archive" >/dev/null
    done
    podman manifest push --quiet --all weftnet "docker://$name"
    say "$name"
)

publish_files() {
    local kind=()
    [[ $version =~ ^[0-9.]+$ ]] || kind=(--prerelease)
    awk -v heading="## $version" '/^## / { inside = $0 == heading; next } inside' CHANGELOG.md |
        gh release create "v$version" --title "Weftnet $version" --notes-file - "${kind[@]}" "$out"/*
}

case ${1:-both} in
image) publish_image ;;
files) publish_files ;;
both)
    publish_image
    publish_files
    ;;
*) die "usage: tools/publish.sh [image|files]" ;;
esac
