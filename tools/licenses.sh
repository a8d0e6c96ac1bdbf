#!/usr/bin/env bash
# Add to a wheel the licences of the C libraries that it contains: tools/licenses.sh WHEEL
#
# These libraries are libc, which the CNI plugin is linked with statically, and those that auditwheel has copied
# in. NAME.dist-info/licenses/bundled gets the copyright file of each library's Debian package, the licence texts
# that those files refer to, and a list of the packages. CC is the compiler that built the wheel.
set -euo pipefail
wheel=$(realpath "${1:?usage: tools/licenses.sh WHEEL}")
cd "$(dirname "$0")/.."
source tools/common.sh
unpacked=$(mktemp -d)
trap 'rm -rf "$unpacked"' EXIT
build/tools/bin/python -m wheel unpack --dest "$unpacked" "$wheel" >/dev/null
bundled=$(echo "$unpacked"/*/*.dist-info)/licenses/bundled
rm -rf "$bundled"
mkdir -p "$bundled"

# auditwheel puts a checksum into the name of each copy
for library in libc.a $(find "$unpacked" -path '*.libs/*' -printf '%f\n' | sed -E 's/-[0-9a-f]{8}\././' | sort); do
    path=$(realpath "$(${CC:-cc} -print-file-name="$library")")
    system=
    [[ $path != "$sysroot"/* ]] || system=$sysroot
    path=${path#"$system"}
    query=(dpkg-query --admindir="$system/var/lib/dpkg")
    if ! owner=$("${query[@]}" --search "$path" 2>/dev/null || "${query[@]}" --search "${path#/usr}" 2>/dev/null); then
        say "no Debian package has $library: add its licence yourself before you pass this build on" >&2
        continue
    fi
    owner=${owner%%: *}
    copyright=$system/usr/share/doc/${owner%:*}/copyright
    [[ -e $copyright ]] || { say "$copyright is missing: add that licence before you pass this build on" >&2 && continue; }
    install -D -m 644 "$copyright" "$bundled/${owner%:*}/copyright"
    for text in /usr/share/common-licenses/*; do
        ! grep -qE "$text([^-.0-9]|\.?$|\. )" "$copyright" || cp -L "$text" "$bundled/${owner%:*}/"
    done
    "${query[@]}" --show --showformat 'Package: ${Package}\nVersion: ${Version}\nArchitecture: ${Architecture}\n\n' \
        "$owner" >>"$bundled/packages"
done
rm "$wheel"
build/tools/bin/python -m wheel pack --dest-dir "$(dirname "$wheel")" "$unpacked"/* >/dev/null
