"""The build backend (PEP 517) of quiesce-core: maturin, with a Rust toolchain for machines that lack a suitable one.

maturin can download Rust by itself, but only if there is no `cargo` at all. The builds on Debian 12 and Ubuntu 24.04
would then fail, because their packages of Rust are too old. pip, uv and `make` all build through this module.
"""

import asyncio
import fcntl
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import ParamSpec

import maturin

OLDEST_RUST = "1.85"
DOWNLOADED_RUST = "1.95.0"
CHANNEL = os.environ.get("CONDA_FORGE_URL") or "conda-forge"
# The toolchain is about 250 MB, so this allows for a link of 1 Mbit/s.
DOWNLOAD_TIMEOUT_S = 2_400

Arguments = ParamSpec("Arguments")


def _parse_version(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:2]]


def _has_suitable_rust() -> bool:
    try:
        outputs = [
            subprocess.check_output([program, "--version"], stderr=subprocess.DEVNULL, text=True)
            for program in ("cargo", "rustc")
        ]
    except (OSError, subprocess.CalledProcessError):
        return False
    return min(map(_parse_version, outputs)) >= _parse_version(OLDEST_RUST)


async def _download_rust(prefix: Path) -> None:
    import rattler

    async with asyncio.timeout(DOWNLOAD_TIMEOUT_S):
        specs = [f"rust =={DOWNLOADED_RUST}"]
        records = await rattler.solve([CHANNEL], specs, virtual_packages=rattler.VirtualPackage.detect())
        # The other dependencies are conda's own C toolchain. We link with the C compiler of this machine instead.
        needed = [record for record in records if re.fullmatch(r"rust.*|libgcc|libzlib", record.name.normalized)]
        await rattler.install(needed, prefix, execute_link_scripts=False, show_progress=False)


def _install_rust() -> Path:
    """Install a toolchain in the user's cache, unless an earlier build has. Return the directory of its programs."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quiesce"
    prefix = cache / f"rust-{DOWNLOADED_RUST}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "rust.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # This file is written last, so that an interrupted installation starts again.
        marker = prefix / "installed"
        if not marker.exists():
            print(f"Rust {OLDEST_RUST} or later was not found. Installing Rust in {prefix}", flush=True)
            shutil.rmtree(prefix, ignore_errors=True)
            try:
                asyncio.run(_download_rust(prefix))
            except Exception as error:  # noqa: BLE001 - rattler's errors have no common base class
                sys.exit(
                    f"Rust cannot be installed from {CHANNEL}: {str(error) or type(error).__name__}\n"
                    f"Install Rust {OLDEST_RUST} or later from https://rustup.rs, or set CONDA_FORGE_URL to a mirror."
                )
            marker.touch()
    return prefix / "bin"


def _provide_rust(hook: Callable[Arguments, str]) -> Callable[Arguments, str]:
    def run_hook(*arguments: Arguments.args, **options: Arguments.kwargs) -> str:
        if not _has_suitable_rust():
            os.environ["PATH"] = f"{_install_rust()}{os.pathsep}{os.environ['PATH']}"
        return hook(*arguments, **options)

    return run_hook


def get_requires_for_build_wheel(config_settings: object = None) -> list[str]:  # noqa: ARG001 - named by PEP 517
    """Ask the installer for the library that downloads Rust, if this machine needs it."""
    return [] if _has_suitable_rust() else ["py-rattler>=0.30"]


os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"

get_requires_for_build_editable = get_requires_for_build_wheel
get_requires_for_build_sdist = get_requires_for_build_wheel
prepare_metadata_for_build_wheel = _provide_rust(maturin.prepare_metadata_for_build_wheel)
prepare_metadata_for_build_editable = _provide_rust(maturin.prepare_metadata_for_build_editable)
build_wheel = _provide_rust(maturin.build_wheel)
build_editable = _provide_rust(maturin.build_editable)
build_sdist = _provide_rust(maturin.build_sdist)
