"""Builds etcd and the load generator from the Go module in dev/benchmarks/go, which pins their versions.

The programs are kept in the user's cache directory, because the first build of etcd takes minutes.
"""

import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import click

from dev.benchmarks.measure import ProgramMissing
from dev.harness.paths import ROOT

MODULE = ROOT / "dev" / "benchmarks" / "go"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quiesce" / "benchmarks"
_ETCD_PACKAGES = {"etcd": "server", "etcdctl": "etcdctl", "etcdutl": "etcdutl"}
_BUILD_TIMEOUT_S = 1_800


def read_etcd_version() -> str:
    """Return the pinned version."""
    return str(re.findall(r"go\.etcd\.io/etcd/server/v3 v(\S+)", (MODULE / "go.mod").read_text())[0])


def build_etcd_program(name: str) -> Path:
    """Return the path of `etcd`, `etcdctl` or `etcdutl`. Build it unless the cache has it.

    Raises:
        ProgramMissing: Go is not installed, or the build failed.
    """
    program = CACHE / f"etcd-{read_etcd_version()}" / name
    if not program.exists():
        click.echo(f"Building {program}. This takes minutes, but only once.", err=True)
        # An interrupted build must leave no program.
        unfinished = program.with_suffix(f".{os.getpid()}")
        _run("go", "build", "-o", unfinished, f"go.etcd.io/etcd/{_ETCD_PACKAGES[name]}/v3")
        unfinished.rename(program)
    return program


@cache
def build_load_generator() -> Path:
    """Return the path of the load generator, built for the current protocol. Go skips what has not changed.

    Raises:
        ProgramMissing: Go is not installed, or the build failed.
    """
    output = ROOT / "build" / "go"
    _run("go", "build", "-o", output / "protoc-gen-go", "google.golang.org/protobuf/cmd/protoc-gen-go")
    shutil.rmtree(MODULE / "quiesce", ignore_errors=True)
    options = [f"--plugin={output / 'protoc-gen-go'}", "--go_out=.", "--go_opt=paths=source_relative"]
    protocol = sorted(ROOT.glob("proto/quiesce/v1/*.proto"))
    _run(Path(sys.executable).with_name("protoc"), "-I", ROOT / "proto", *options, *protocol)
    _run("go", "build", "-o", output / "load", "./load")
    return output / "load"


def _run(*command: str | Path) -> None:
    if shutil.which(command[0]) is None:
        raise ProgramMissing(f"{command[0]} is not installed. The benchmarks need Go 1.27: https://go.dev/doc/install")
    ended = subprocess.run(command, cwd=MODULE, capture_output=True, text=True, timeout=_BUILD_TIMEOUT_S, check=False)
    if ended.returncode:
        raise ProgramMissing(f"`{' '.join(map(str, command))}` failed:\n{ended.stderr[-2000:]}")
