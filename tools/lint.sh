#!/usr/bin/env bash
# Check style, format and types of the whole tree; with --format, rewrite Python and C instead.
# Run tools/setup.sh lint first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
source tools/cache.sh
source tools/setup/plan.sh

pinned() { # PROGRAM ARGUMENT...
    if [[ -e build/lint/.weft-packages ]]; then
        "build/lint/bin/$1" "${@:2}"
    else
        do_without "$1" "the set-up could not install it"
    fi
}

sources() { # PATTERN...
    .venv/bin/python -c 'import sys, tests.tree; print(*tests.tree.sources(*sys.argv[1:]), sep="\n")' "$@"
}

mapfile -t c_files < <(sources '*.[ch]')
mapfile -t scripts < <(sources '*.sh' .ci/run 'deploy/package/p*')

if [[ ${1:-} == --format ]]; then
    .venv/bin/ruff format --quiet .
    pinned clang-format -i "${c_files[@]}"
    exit
fi

.venv/bin/ruff check --quiet .
.venv/bin/ruff format --quiet --check . || {
    .venv/bin/ruff format --check . >&2
    exit 1
}
pinned clang-format --dry-run -Werror "${c_files[@]}"
pinned shellcheck "${scripts[@]}"

# A new checkout starts from the results of the last one. mypy compares each file with its recorded checksum.
if [[ -d .mypy_cache ]]; then
    .venv/bin/mypy
else
    use_entry mypy "$(<requirements.lock)" "$(.venv/bin/python -VV)"
    [[ ! -d $entry ]] || cp -a "$entry" .mypy_cache
    .venv/bin/mypy
    rm -rf "$entry"
    fill_entry cp -a .mypy_cache/.
fi
