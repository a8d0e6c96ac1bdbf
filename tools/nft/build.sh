#!/usr/bin/env bash
# Build the image's `nft` command, and install it below ROOT: tools/nft/build.sh ROOT
#
# The command runs Debian's unchanged program, which the Containerfile puts at /usr/lib/nft/nft, with the
# library of compat.c. Needs libnftnl-dev. ARCH chooses the CPU family.
set -euo pipefail
root=$(realpath -m "${1:?usage: tools/nft/build.sh ROOT}")
cd "$(dirname "$0")/../.."
source tools/common.sh
mkdir -p "$root"/usr/{lib/nft,sbin}

compile() {
    local compiler
    read -ra compiler <<<"${CC:-gcc}"
    "${compiler[@]}" "$@"
}

# libnftnl's headers are the same for every CPU, so a cross build takes this machine's.
for_arch compile -O2 -Wall -Wextra -Werror -shared -fPIC -s -idirafter /usr/include \
    -o "$root/usr/lib/nft/compat.so" tools/nft/compat.c
install -m 755 /dev/stdin "$root/usr/sbin/nft" <<'SCRIPT'
#!/bin/sh
LD_PRELOAD=/usr/lib/nft/compat.so exec /usr/lib/nft/nft "$@"
SCRIPT
