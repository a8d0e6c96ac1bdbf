#!/usr/bin/env bash
# Unpack Debian's libraries and headers for the CPU family ARCH: build/ARCH/sysroot.
#
#   tools/sysroot.sh [FURTHER PACKAGE...]
#
# The cross compiler builds against these files, and build/ARCH/python runs build/ARCH/cpython under qemu-user.
# Nothing is installed, so this needs neither root nor a second architecture in the machine's dpkg.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
packages=(libc6-dev libsodium-dev libssl-dev libstdc++6)
[[ $arch != amd64 ]] || packages+=(libipsec-mb-dev)
packages+=("$@")
[[ -z $cross || -x $qemu ]] || die "no emulator for $arch: Debian's package qemu-user-static is missing"
! stamp_is "$work/.sysroot" "$PWD ${packages[*]}" || exit 0

say "Debian's packages for $arch"
apt=$work/apt
database=$sysroot/var/lib/dpkg
rm -rf "$apt" "$sysroot"
mkdir -p "$apt"/{lists,archives}/partial "$database"/{info,updates} "$sysroot"/usr/lib{,64}
ln -s usr/lib usr/lib64 "$sysroot"
touch "$apt/status"
# The hooks are about the machine's own packages.
cat >"$apt/apt.conf" <<CONF
#clear APT::Architectures;
#clear APT::Update;
APT::Architecture "$arch";
APT::Architectures { "$arch"; };
Dir::Cache "$apt";
Dir::State "$apt";
Dir::State::status "$apt/status";
CONF
{
    apt-get -qq -c "$apt/apt.conf" update &&
        apt-get -qq -c "$apt/apt.conf" -y install --download-only --no-install-recommends "${packages[@]}"
} >"$work/apt.log" 2>&1 || die "apt has no packages for $arch: $(tail -n 20 "$work/apt.log")"

# With the records that dpkg would keep: the licences are read from them.
for file in "$apt"/archives/*.deb; do
    name=$(dpkg-deb --field "$file" Package)
    dpkg-deb --fsys-tarfile "$file" | tar -C "$sysroot" --keep-directory-symlink --no-same-owner -xv |
        sed -e 's/^\.//' -e 's|/$||' -e '/^$/d' >"$database/info/$name.list"
    { dpkg-deb --field "$file" | grep -v ^Multi-Arch && printf 'Status: install ok installed\n\n'; } >>"$database/status"
done
find "$sysroot" -lname '/*' | while read -r link; do # they would lead to this machine's files
    ln -sfnr "$sysroot$(readlink "$link")" "$link"
done
rm -rf "$apt"

if [[ -n $cross ]]; then
    printf '#!/bin/sh\nexec "%s" -L "%s" "%s" "$@"\n' "$qemu" "$sysroot" "$work/cpython/bin/python" >"$work/python"
    chmod +x "$work/python"
fi
echo "$PWD ${packages[*]}" >"$work/.sysroot"
