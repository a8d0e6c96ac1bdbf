#!/usr/bin/env bash
# Run all tests, then make every file of a release in dist/release; docs/internals/releasing.md lists them. Needs root.
#
# IMAGE is the name, without a tag, under which the image will be published; the manifests get it. TAG, if
# set, is the git tag that is being released. ARCHES are the CPU families, by default amd64 and arm64.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
out=dist/release
image=${IMAGE:-localhost/weftnet}
image=${image,,} # registries want lower case, and the name of a repository need not have it

[[ $image =~ ^[a-z0-9.-]+(:[0-9]+)?(/[a-z0-9._-]+)+$ ]] || die "IMAGE=$IMAGE: write REGISTRY/NAME, without a tag"
[[ ${TAG:-v$version} == "v$version" ]] || die "the tag is $TAG, but the version is $version; see docs/internals/releasing.md"
[[ $version == *.dev* ]] || grep -qxF "## $version" CHANGELOG.md || die "CHANGELOG.md has no section \"## $version\""
[[ $(maintainer) == *@* ]] || die "the package needs a maintainer's address: set DEBFULLNAME and DEBEMAIL"
[[ ! -e .git || -z $(git_here status --porcelain) ]] || die "the tree has changes that are not committed"
[[ $(id -u) -eq 0 ]] || die "needs root: run it with sudo"

# The variables of the release are not for the tests.
env -u MAKEFLAGS -u IMAGE -u TAG -u ARCH make --no-print-directory test-all
env -u IMAGE -u TAG -u ARCH tools/suite.sh bare

# Nothing of earlier builds is reused, so that the release has the latest security updates of Debian and conda-forge.
export WEFT_CACHE=$PWD/build/release-cache
trap 'rm -rf --one-file-system "$WEFT_CACHE"' EXIT
rm -rf --one-file-system "$WEFT_CACHE" build/{amd64,arm64,sdist} "$out" "$out.new"
mkdir -p "$out.new"
# what helm package would make, with the published image
cp -r deploy/helm/weftnet "$out.new"
sed -i "s|repository: localhost/weftnet$|repository: $image|" "$out.new/weftnet/values.yaml"
tar -C "$out.new" --sort=name --owner=0 --group=0 --remove-files -czf "$out.new/weftnet-$version-chart.tgz" weftnet
for ARCH in ${ARCHES:-amd64 arm64}; do
    export ARCH
    source tools/common.sh
    tools/setup.sh release
    tools/setup.sh image
    tools/wheel.sh
    tools/package.sh deb rpm archive | xargs cp -t "$out.new"
    tools/image.sh
    cp dist/weftnet-*_"$cpu".whl "$out.new"
    cp "build/weftnet${cross:+-$arch}.tar" "$out.new/weftnet-$version-image-$arch.tar"
done
build/tools/bin/python tools/sbom.py "$out.new" "$out.new"/*{.whl,.deb,.rpm,-linux-*.tar.gz,.tar}
cp build/sdist/*.tar.gz deploy/kubernetes/weave-rights.yaml "$out.new"
for manifest in kubernetes/weave-net.yaml kubernetes/uninstall.yaml docker/compose.yaml; do
    sed "s|image: localhost/weftnet:|image: $image:|" "deploy/$manifest" >"$out.new/${manifest#*/}"
done
(cd "$out.new" && sums=$(sha256sum -- *) && echo "$sums" >SHA256SUMS)
mv "$out.new" "$out"
say "$out has the files of $version:"
ls -1sh "$out"
