"""What pyproject.toml cannot say yet: the C module with its types, the CNI stub, the commit."""

import runpy
import subprocess
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist


def record_commit(tree: str) -> None:
    """Write the commit of the source, if it is known, into the copy of the package in ``tree``."""
    if commit := runpy.run_path("weftnet/base/version.py")["commit"]():
        file = Path(tree, "weftnet/base/commit.txt")
        file.unlink(missing_ok=True)  # it may be a hard link to the file in the checkout
        file.write_text(f"{commit}\n", encoding="ascii")


class BuildFiles(build_py):
    """Make the stub and the C module's types before the files of the packages are gathered."""

    def run(self) -> None:
        """Run the command."""
        subprocess.run([sys.executable, "cni/stub/build.py"], check=True)
        subprocess.run([sys.executable, "native/build.py", "types"], check=True)
        super().run()
        if not self.editable_mode:
            record_commit(self.build_lib)


class SourceDistribution(sdist):
    """Put the commit into the source distribution, which has no repository."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Gather the files."""
        super().make_release_tree(base_dir, files)
        record_commit(base_dir)


setup(
    cffi_modules=["native/build.py:ffibuilder"],
    cmdclass={"build_py": BuildFiles, "sdist": SourceDistribution},
    # the module uses Python's stable interface, so one wheel fits this and all later versions
    options={"bdist_wheel": {"py_limited_api": "cp314"}},
)
