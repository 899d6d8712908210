"""Run one fuzz target: `python -m tests.robustness.fuzz TARGET`.

`make test-fuzz` builds the instrumented library first.
"""

import argparse
import importlib
import importlib.util
import os
import sys
import time

from dev.harness.paths import ROOT
from tests.robustness.fuzz import TARGETS

BUILD = ROOT / "build" / "fuzz"
_MAX_INPUT_BYTES = 4_096
# Processor time. The slowest pattern that is accepted takes a tenth of this in the instrumented library.
_MAX_INPUT_S = 1.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("--seconds", type=float, default=300, help="processor time (default: 300)")
    arguments = parser.parse_args()

    # The instrumented library calls libFuzzer, so the process must have that before it loads the library.
    runtime = str(BUILD / "python" / "ubsan_with_fuzzer.so")
    if os.environ.get("LD_PRELOAD") != runtime:
        os.execve(sys.executable, sys.orig_argv, os.environ | {"LD_PRELOAD": runtime})  # noqa: S606
    sys.path.append(str(BUILD / "python"))
    atheris = importlib.import_module("atheris")
    _load_instrumented_library()
    target = importlib.import_module(f"tests.robustness.fuzz.{arguments.target}")

    corpus = BUILD / "corpus" / arguments.target
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.SEEDS):
        (corpus / f"seed-{number}").write_bytes(seed)
    end_s = time.process_time() + arguments.seconds
    count = 0
    slowest = (0.0, b"")

    def check_and_measure(data: bytes) -> None:
        nonlocal count, slowest
        start_s = time.process_time()
        # The limits of libFuzzer use the clock, which says little on a busy machine.
        if start_s > end_s:
            print(
                f"{count:,} inputs, no failure. The slowest took {slowest[0]:.3f} s: {slowest[1][:200]!r}", flush=True
            )
            os._exit(0)
        target.check(data)
        count, slowest = count + 1, max(slowest, (time.process_time() - start_s, data))
        assert slowest[0] < _MAX_INPUT_S, f"this input took {slowest[0]:.1f} s"

    options = [
        f"-max_len={_MAX_INPUT_BYTES}",
        f"-artifact_prefix={BUILD}/{arguments.target}-",
        "-report_slow_units=1200",
    ]
    atheris.Setup([sys.argv[0], *options, str(corpus)], check_and_measure)
    atheris.Fuzz()


def _load_instrumented_library() -> None:
    path = BUILD / "release" / "lib_native.so"
    spec = importlib.util.spec_from_file_location("quiesce_core._native", path)
    assert spec is not None
    assert spec.loader is not None
    sys.modules[spec.name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)


if __name__ == "__main__":
    main()
