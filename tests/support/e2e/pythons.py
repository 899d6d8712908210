"""Other versions of Python that run the code of this working copy. They come from conda-forge, and stay in build/."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from dev.harness.paths import PACKAGE_FOLDERS, ROOT
from dev.scripts.install_tools import install_from_conda_forge

_INSTALL_S = 600


def python_with_quiesce(version: str) -> str:
    """Return the path of a Python such as `3.14`. The native module has the stable ABI, and serves each."""
    if version == sysconfig.get_python_version():
        return sys.executable
    prefix = ROOT / "build" / f"python{version}"
    python = prefix / "bin" / "python"
    requirements = ROOT / "deploy" / "requirements.lock"
    prefix.parent.mkdir(exist_ok=True)
    # Two test processes may need the same Python.
    with prefix.with_name(f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # It is written last, so an interrupted installation starts again.
        installed = prefix / "requirements.lock"
        if not installed.exists() or installed.read_text() != requirements.read_text():
            shutil.rmtree(prefix, ignore_errors=True)
            install_from_conda_forge([f"python {version}.*", "pip"], prefix)
            _run(python, "-m", "pip", "install", "--quiet", "--require-hashes", "--requirement", requirements)
            shutil.copy(requirements, installed)
        packages = prefix / "lib" / f"python{version}" / "site-packages"
        (packages / "quiesce.pth").write_text("".join(f"{ROOT / folder}\n" for folder in PACKAGE_FOLDERS.values()))
        # The metadata has the version.
        for stale in packages.glob("quiesce-*.dist-info"):
            shutil.rmtree(stale)
        for metadata in Path(sysconfig.get_path("purelib")).glob("quiesce-*.dist-info"):
            shutil.copytree(metadata, packages / metadata.name)
    return str(python)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=_INSTALL_S)
