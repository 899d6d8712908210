"""Installs the programs that tests and linters need. It needs neither root nor conda.

Each package goes to build/tools, and its programs are linked into .venv/bin. A program that is on the PATH is used as
it is, without a download. If an installation fails, the tests of that program are skipped; with CI=true, this fails.
"""

import argparse
import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

TOOLS_DIRECTORY = Path(__file__).resolve().parents[2] / "build" / "tools"
BIN_DIRECTORY = Path(sys.prefix) / "bin"
CHANNEL = os.environ.get("CONDA_FORGE_URL") or "conda-forge"
INSTALL_TIMEOUT_S = 300
BUILD_TIMEOUT_S = 900
# Instead of a version: conda-forge lacks the program, so it comes from this machine's Debian or Ubuntu.
DEBIAN = "debian"


class Package(NamedTuple):
    name: str
    version: str
    programs: tuple[str, ...]
    # `npm` or `go`, for a program that its makers publish only there.
    installer: str = ""


PACKAGES_BY_GROUP = {
    "minio": [Package("minio-server", "2025.01.20.14.49.07", ("minio",))],
    "grpcurl": [Package("grpcurl", "1.9.3", ("grpcurl",))],
    "extended": [
        Package("azurite", "3.38.0", ("azurite-blob",), "npm"),
        Package("github.com/fsouza/fake-gcs-server", "v1.56.1", ("fake-gcs-server",), "go"),
        Package("kubernetes-helm", "4.2.0", ("helm",)),
        Package("kubernetes-client", "1.34.3", ("kubectl",)),
        Package("fish", "4.6.0", ("fish",)),
        Package("zsh", "5.9", ("zsh",)),
        Package("haproxy", DEBIAN, ("haproxy",)),
        Package("nginx", DEBIAN, ("nginx",)),
        Package("prometheus", DEBIAN, ("promtool",)),
    ],
    "bench": [
        Package("restic", DEBIAN, ("restic",)),
    ],
    "lint": [
        Package("actionlint", "1.7.12", ("actionlint",)),
        Package("biome", "2.4.10", ("biome",)),
    ],
}
# The lab of `make kubernetes` mounts these as one directory, and cannot use the programs of this machine.
LAB_SPECS = [
    *(f"kubernetes-{part} ==1.34.3" for part in ("server", "node", "client")),
    "kubernetes-helm ==4.2.0",
    "etcd ==3.4.16",
    "coredns ==1.8.4",
    "minio-server ==2025.01.20.14.49.07",
]


def install_from_conda_forge(specs: list[str], prefix: Path) -> None:
    """Install packages such as `python 3.14.*`, with their dependencies, into a new directory."""
    import rattler

    async def install() -> None:
        records = await rattler.solve([CHANNEL], specs, virtual_packages=rattler.VirtualPackage.detect())
        await rattler.install(records, prefix, execute_link_scripts=False, show_progress=False)

    asyncio.run(asyncio.wait_for(install(), INSTALL_TIMEOUT_S))


def unpack_from_debian(package: Package, prefix: Path) -> None:
    """Unpack a package, and the dependencies that this machine lacks, into a new directory."""

    def run(*command: str | Path) -> str:
        process = subprocess.run(
            command, cwd=prefix, capture_output=True, text=True, check=False, timeout=INSTALL_TIMEOUT_S
        )
        if process.returncode:
            raise OSError(process.stderr.strip())
        return process.stdout

    (prefix / "bin").mkdir(parents=True)
    plan = run("apt-get", "install", "--simulate", "--reinstall", "--no-install-recommends", package.name)
    run("apt-get", "download", *re.findall(r"^Inst (\S+)", plan, re.MULTILINE))
    for archive in prefix.glob("*.deb"):
        run("dpkg-deb", "--extract", archive, ".")
        archive.unlink()
    libraries = f"{prefix}/usr/lib/{sysconfig.get_config_var('MULTIARCH')}:{prefix}/usr/lib"
    for program in package.programs:
        (executable,) = prefix.glob(f"usr/*bin/{program}")
        wrapper = prefix / "bin" / program
        wrapper.write_text(
            f'#!/bin/sh\nLD_LIBRARY_PATH={shlex.quote(libraries)} exec {shlex.quote(str(executable))} "$@"\n'
        )
        wrapper.chmod(0o755)


def run_installer(package: Package, prefix: Path) -> None:
    """Install a package with npm or Go into a new directory."""
    options = {
        "npm": ["--global", f"--prefix={prefix}", "--ignore-scripts", "--loglevel=error"],
        # For a short build: no optimization, no debug information, and no optional parts of Google's client library.
        "go": ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", "-tags=disable_grpc_modules"],
    }[package.installer]
    command = [package.installer, "install", *options, f"{package.name}@{package.version}"]
    environment = os.environ | {"GOBIN": str(prefix / "bin"), "CGO_ENABLED": "0"}
    subprocess.run(command, env=environment, check=True, timeout=BUILD_TIMEOUT_S)


def is_available(program: str, prefix: Path) -> bool:
    """Return whether a program can be used: the machine has it, or it was installed in the pinned version."""
    link = BIN_DIRECTORY / program
    if link.is_symlink():
        return link.exists() and link.readlink() == prefix / "bin" / program
    return link.exists() or shutil.which(program) is not None


def ensure_installed(package: Package) -> bool:
    """Install a package unless its programs are available. Print the reason and return False if that fails."""
    prefix = TOOLS_DIRECTORY / f"{Path(package.name).name}-{package.version}"
    if all(is_available(program, prefix) for program in package.programs):
        return True
    print(f"Installing {', '.join(package.programs)} in {prefix}", flush=True)
    shutil.rmtree(prefix, ignore_errors=True)
    try:
        if package.installer:
            run_installer(package, prefix)
        elif package.version == DEBIAN:
            unpack_from_debian(package, prefix)
        else:
            install_from_conda_forge([f"{package.name} =={package.version}"], prefix)
        # The links come last, so an interrupted installation starts again.
        for program in package.programs:
            (prefix / "bin" / program).stat()
            (BIN_DIRECTORY / program).unlink(missing_ok=True)
            (BIN_DIRECTORY / program).symlink_to(prefix / "bin" / program)
    except Exception as error:  # noqa: BLE001 - rattler's errors have no common base class
        remedy = "run `apt-get update`" if package.version == DEBIAN else "set CONDA_FORGE_URL to a mirror"
        if package.installer:
            remedy = f"install a current `{package.installer}`"
        print(f"{package.name} cannot be installed: {str(error) or type(error).__name__}", file=sys.stderr)
        print(f"Put {', '.join(package.programs)} on the PATH, or {remedy}.", file=sys.stderr)
        return False
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("groups", nargs="+", choices=[*PACKAGES_BY_GROUP, "lab"])
    groups = parser.parse_args().groups
    if "lab" in groups:
        install_from_conda_forge(LAB_SPECS, TOOLS_DIRECTORY / "lab")
    packages = [package for group in groups for package in PACKAGES_BY_GROUP.get(group, ())]
    # npm takes as long as all other packages together.
    with ThreadPoolExecutor(2) as pool:
        outcomes = list(pool.map(ensure_installed, packages))
    failed_packages = [package.name for package, succeeded in zip(packages, outcomes, strict=True) if not succeeded]
    if failed_packages and os.environ.get("CI"):
        sys.exit(f"CI needs every tool. Missing: {', '.join(failed_packages)}")


if __name__ == "__main__":
    main()
    # A thread of rattler may still call into Python while the interpreter shuts down, which ends about one run in a
    # hundred with SIGSEGV (PyO3/pyo3-async-runtimes#40). All work is done, and all output is flushed.
    os._exit(0)
