"""An application that creates a child process, and prints the warnings that this causes.

Its first argument lists the steps to take, such as `import_grpc,import_quiesce,start_watch,fork`. It is otherwise run
like the programs of `process_programs`.
"""

import contextlib
import importlib
import os
import signal
import subprocess
import sys
import warnings
from pathlib import Path

STEPS, NODES, _ = sys.argv[1:]
# Objects that stay alive until the program ends.
kept: list[object] = []


def disable_handlers() -> None:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"


def import_grpc() -> None:
    importlib.import_module("grpc")


def import_quiesce() -> None:
    importlib.import_module("quiesce")


def claim_version(version: str) -> None:
    vars(sys.modules["grpc"])["__version__"] = version


def finish_call() -> None:
    import quiesce

    kept.append(client := quiesce.Client(NODES, timeout=60))
    client.list_databases()


def start_watch() -> None:
    import quiesce

    kept.append(events := quiesce.Client(NODES, timeout=60).database("people").watch(progress=True))
    next(events)


def fork() -> None:
    # The child may crash or hang before it runs any Python code, so its outcome is ignored.
    if pid := os.fork():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    else:
        os._exit(0)


def run_subprocess() -> None:
    subprocess.run(["true"], check=True)


with warnings.catch_warnings(record=True) as caught:
    for step in STEPS.split(","):
        name, *arguments = step.split("=")
        globals()[name](*arguments)
for warning in caught:
    print(f"{warning.category.__name__} in {Path(warning.filename).name}: {warning.message}")
