#!/usr/bin/env bash
# Unpack Debian's compiler and Python for a user who cannot install packages. Their commands go to build/toolchain.
set -euo pipefail
cd "$(dirname "$0")/../.."
source tools/common.sh
! stamp_is build/toolchain/.root "$PWD" || exit 0
rm -rf build/toolchain{,.new} "$work/.sysroot"
tools/sysroot.sh binutils ca-certificates gcc patchelf python3-venv
new=build/toolchain.new
libraries=$PWD/build/toolchain/lib
mkdir -p "$new/lib"

# The machine's own libraries stay in use: its loader works only with its own C library.
for library in "$sysroot"/usr/lib/{"$triplet"/,}lib*.so*; do
    [[ ! -e $library || -e /lib/$triplet/${library##*/} ]] || ln -sf "$library" "$new/lib"
done

wrap() { # NAME PROGRAM ARGUMENT...
    printf '#!/bin/bash\nLD_LIBRARY_PATH=%q exec %s"$@"\n' "$libraries" "$(printf '%q ' "$sysroot/usr/bin/$2" "${@:3}")" \
        >"$new/$1"
    chmod +x "$new/$1"
}
for name in cc gcc "$triplet-gcc"; do
    wrap "$name" gcc --sysroot="$sysroot" -B"$sysroot/usr/bin/" "-Wl,-rpath,$libraries"
done
for name in nm objdump readelf strip; do wrap "$name" "$name"; done

# Python is started by its own path, so it cannot have a wrapper. Its modules inherit an RPATH, but not a RUNPATH.
python=$(realpath "$sysroot/usr/bin/python3")
"$sysroot/usr/bin/patchelf" --force-rpath --set-rpath "$libraries" "$python"
sed -i --follow-symlinks "s|'/usr/share/python-wheels|'$sysroot/usr/share/python-wheels|" \
    "$sysroot"/usr/lib/python3.*/_sysconfigdata*.py
cat "$sysroot"/usr/share/ca-certificates/mozilla/*.crt >"$new/certificates.crt"
echo "$PWD" >"$new/.root"
mv "$new" build/toolchain
