#!/usr/bin/env bash
# Build the reference CNI plugins of the image: tools/plugins.sh ROOT
#
# The plugins go to ROOT/usr/lib/cni, and their licences to ROOT/usr/share/doc/cni-plugins. They are built here
# because Debian's plugins do not support CNI 1.1.0. tools/plugins/go.mod names the plugins, their version and the Go
# release that compiles them. Any Go can download that release, and checks it against Go's checksum database.
# ARCH chooses the CPU family.
set -euo pipefail
root=$(realpath -m "${1:?usage: tools/plugins.sh ROOT}")
sources=$(realpath "$(dirname "$0")/plugins")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export GOPATH=$scratch GOCACHE=$scratch/cache GOFLAGS="-modcacherw -buildvcs=false" GOTOOLCHAIN=local

# outside of the module, whose go.mod an old Go cannot read
cd "$scratch"
toolchain=golang.org/toolchain@v0.0.1-go$(sed -n 's/^go //p' "$sources/go.mod").linux-$(go env GOHOSTARCH)
go mod download "$toolchain"
export GOROOT=$GOPATH/pkg/mod/$toolchain
chmod -R +x "$GOROOT/bin" "$GOROOT/pkg/tool" # modules have no file modes
PATH=$GOROOT/bin:$PATH

cd "$sources"
export CGO_ENABLED=0 GOARCH=${ARCH:-} GOGC=300
module=github.com/containernetworking/plugins
# by this suffix cni/install.py recognises the copies that it may replace
version=$(go list -m -f '{{.Version}}' $module)+weftnet
go build -trimpath -gcflags=all=-dwarf=false -o "$root/usr/lib/cni/" \
    -ldflags "-s -w -X $module/pkg/utils/buildversion.BuildVersion=$version" tool

{ echo "stdlib $GOROOT" && go list -deps -f '{{with .Module}}{{.Path}} {{.Dir}}{{end}}' tool; } | sort -u |
    while read -r name directory; do
        find "$directory" -maxdepth 1 \( -name 'LICENSE*' -o -name 'NOTICE*' \) \
            -exec install -D -m 644 -t "$root/usr/share/doc/cni-plugins/$name" {} +
    done
