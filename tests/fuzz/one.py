"""This program fuzzes one target, guided by coverage.

    python -m tests.fuzz.one TARGET [libFuzzer option or path...]

To reproduce a finding, pass its file as an argument. If Atheris is not installed, the program
mutates the seeds at random (:mod:`tests.fuzz.mutate`), and the random seed determines the inputs.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from tests.fuzz.mutate import mutated

_PACKAGES = ("base", "control", "crypto", "ipam", "mesh", "nameserver")
PACKAGES = [f"weftnet.{name}" for name in _PACKAGES] + ["tests.fuzz"]


def replay(target: str, paths: list[Path]) -> None:
    """Run each input once."""
    from tests.fuzz.targets import TARGETS

    for path in paths:
        print(path, file=sys.stderr)
        TARGETS[target](path.read_bytes())


def load_targets() -> list[str]:
    """Import all targets, instrumented if there is Atheris, and return their names. Slow."""
    with ExitStack() as stack:
        if _has_atheris():
            import atheris

            stack.enter_context(atheris.instrument_imports(include=PACKAGES))
        from tests.fuzz.targets import TARGETS
    return list(TARGETS)


def fuzz(target: str, arguments: list[str]) -> None:
    """Fuzz a target, after :func:`load_targets`."""
    (by_coverage if _has_atheris() else by_chance)(target, arguments)


def by_coverage(target: str, arguments: list[str]) -> None:
    """Hand over to Atheris, which ends the process."""
    import atheris

    from tests.fuzz.targets import TARGETS

    atheris.Setup([f"tests.fuzz.one {target}", *arguments], TARGETS[target])
    atheris.Fuzz()


def by_chance(target: str, arguments: list[str]) -> None:
    """As much as can be done without Atheris in the time of ``-max_total_time``."""
    from tests.fuzz.targets import TARGETS

    options = dict(text[1:].split("=") for text in arguments if text.startswith("-"))
    directories = [Path(text) for text in arguments if not text.startswith("-")]
    seeds = [path.read_bytes() for directory in directories for path in sorted(directory.iterdir())]
    chance = int(options.get("seed", 0)) or time.time_ns()
    end = time.monotonic() + float(options.get("max_total_time", 60))
    runs = 0
    for data in mutated(seeds, chance):
        try:
            TARGETS[target](data)
        except Exception:
            file = Path(f"{options.get('artifact_prefix', '')}crash-{chance}-{runs}")
            file.write_bytes(data)
            print(f"seed {chance}, written to {file}", file=sys.stderr)
            raise
        runs += 1
        if time.monotonic() > end:
            break
    print(f"stat::number_of_executed_units: {runs}  seed {chance}")


def main() -> None:
    """See the module."""
    target, *arguments = sys.argv[1:]
    files = [Path(text) for text in arguments if Path(text).is_file()]
    if files:
        replay(target, files)
    else:
        load_targets()
        fuzz(target, arguments)


def _has_atheris() -> bool:
    try:
        import atheris  # noqa: F401
    except ImportError:
        return False
    return not os.environ.get("WEFT_FUZZ_BY_CHANCE")


if __name__ == "__main__":
    main()
