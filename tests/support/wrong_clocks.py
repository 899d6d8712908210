"""Startup code that gives a daemon a wrong wall clock."""

_WRONG_CLOCK = """
import os, pathlib, time, types

# gRPC's C core keeps the true clock. Its Python layer must use that clock too, or every deadline would seem to be over.
from grpc._cython import cygrpc
cygrpc.time = types.SimpleNamespace(**vars(time))

true_time_ns = time.time_ns
time.time_ns = lambda: true_time_ns() + ({offset_expression}) * 10**9
time.time = lambda: time.time_ns() / 1e9
"""


def build_wrong_clock_code(offset_expression: str) -> str:
    """Return code for `sitecustomize`. The expression gives the error in seconds, and may use `os` and `pathlib`."""
    return _WRONG_CLOCK.format(offset_expression=offset_expression)
