"""The process that fuzzes one target. `runner` starts it, because libFuzzer must be preloaded, and never returns.

This module must not import the product, which would load the native module without instrumentation.
"""

import importlib
import importlib.util
import os
import sys
import time

from dev.harness.paths import ROOT

BUILD = ROOT / "build" / "fuzz"
LIBRARY = BUILD / "release" / "lib_native.so"
_MAX_INPUT_BYTES = 4_096
# Processor time. The slowest pattern that is accepted takes a tenth of this in the instrumented library.
_MAX_INPUT_S = 1.0


def main(target_name: str, seconds: float, input_file: str | None = None) -> None:
    """Fuzz for `seconds` of processor time, or check only `input_file`."""
    sys.path.append(str(BUILD / "python"))
    atheris = importlib.import_module("atheris")
    _load_instrumented_library()
    target = importlib.import_module(f"tests.robustness.fuzz.{target_name}")

    corpus = BUILD / "corpus" / target_name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.SEEDS):
        (corpus / f"seed-{number}").write_bytes(seed)
    end_s = time.process_time() + seconds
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
        f"-artifact_prefix={BUILD}/{target_name}-",
        "-report_slow_units=1200",
    ]
    atheris.Setup([sys.argv[0], *options, input_file or str(corpus)], check_and_measure)
    atheris.Fuzz()


def _load_instrumented_library() -> None:
    spec = importlib.util.spec_from_file_location("quiesce_core._native", LIBRARY)
    assert spec is not None
    assert spec.loader is not None
    sys.modules[spec.name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), *sys.argv[3:])
