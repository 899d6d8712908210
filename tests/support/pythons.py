"""Other versions of Python. They come from conda-forge, and stay in build/."""

import fcntl
import pickle
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from dev.harness.paths import ROOT
from dev.scripts.install_tools import install_from_conda_forge

_INSTALL_S = 600
_EVALUATION_LOOP = """
import base64, datetime, decimal, pickle, re, sys

while sys.stdin.buffer.peek(1):
    expression, text = pickle.load(sys.stdin.buffer)
    try:
        result = eval(expression)
    except (ValueError, decimal.InvalidOperation):
        result = None
    pickle.dump(result, sys.stdout.buffer)
    sys.stdout.buffer.flush()
"""

type Evaluate = Callable[[str, object], Any]


def install_python(version: str, *, with_client: bool = False) -> str:
    """Return the path of a Python such as `3.15`. With `with_client`, it can import the client of this working copy."""
    prefix = ROOT / "build" / f"python{version}"
    python = prefix / "bin" / "python"
    prefix.parent.mkdir(exist_ok=True)
    # Two test processes may need the same Python.
    with prefix.with_name(f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # This file is written last, so an interrupted installation starts again.
        marker = prefix / "installed"
        if not marker.exists():
            shutil.rmtree(prefix, ignore_errors=True)
            install_from_conda_forge([f"python {version}.*", "pip"], prefix)
            marker.touch()
        if with_client:
            command = [str(python), "-m", "pip", "install", "--quiet", "--editable", str(ROOT / "client")]
            subprocess.run(command, check=True, timeout=_INSTALL_S)
    return str(python)


@contextmanager
def start_evaluator(version: str) -> Iterator[Evaluate]:
    """Yield a function that evaluates an expression in another Python, with its second argument as `text`.

    The function returns None if that Python rejects the text as invalid.
    """
    command = [install_python(version), "-c", _EVALUATION_LOOP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def evaluate(expression: str, text: object) -> Any:
            assert process.stdin is not None
            assert process.stdout is not None
            pickle.dump((expression, text), process.stdin)
            process.stdin.flush()
            return pickle.load(process.stdout)  # noqa: S301

        yield evaluate
