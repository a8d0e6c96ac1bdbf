#!/usr/bin/env bash
# Restore the file modes and symbolic links that some programs lose when they unpack a zip archive.
set -euo pipefail
cd "$(dirname "$0")/.."
for file in weftnet/{capture,cni,crypto,native,router} deploy/systemd/70-weft*; do
    # Such a program writes a link as a file that holds the link's target.
    if [[ -f $file && ! -L $file && $(<"$file") == ../* ]]; then ln -sf "$(<"$file")" "$file"; fi
done
shopt -s globstar nullglob
for file in .ci/* {deploy,native,tests,tools}/**/*.sh; do
    [[ $(head -c 2 "$file") != '#!' ]] || chmod +x "$file"
done
