"""Warns before a fork whose child gRPC's own fork handlers could crash (decision 0197).

The client disables these handlers when it opens its first channel. That is too late for grpcio before 1.86, which reads
the setting when it is imported. Nothing else in the client may depend on the version of grpcio.
"""

import os
import sys
import warnings

_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"
# The releases in which the client is known to disable the handlers. `make test-grpcio` checks a release that you add.
VERIFIED_RELEASES = ("1.86.",)
# The values that gRPC takes for false.
_FALSE_VALUES = ("0", "f", "false", "n", "no")


class ForkHandlers:
    """Tracks whether the application has disabled the handlers in time, which gRPC has no API to tell."""

    def __init__(self) -> None:
        # If grpcio has been imported already, we can only assume that the variable has not changed since.
        self._value_at_import = os.environ.get(_VARIABLE, "")

    def record_variable(self) -> None:
        """Read the variable again, unless a change would come too late. Call this before importing grpcio."""
        if "grpc" not in sys.modules:
            self._value_at_import = os.environ.get(_VARIABLE, "")

    def warn_before_busy_fork(self) -> None:
        """Issue a RuntimeWarning unless the handlers are known to be disabled. Only the fork hook may call this."""
        version = getattr(sys.modules.get("grpc"), "__version__", "of an unknown version")
        if version.startswith(VERIFIED_RELEASES) or self._value_at_import.lower() in _FALSE_VALUES:
            return
        warnings.warn(
            f"This process is forking while gRPC is busy. With grpcio {version}, gRPC's fork handlers may crash the "
            f"child, even if it never uses gRPC. Set {_VARIABLE}=0 in the environment before the program starts, or "
            'start workers with `multiprocessing.get_context("spawn")`.',
            RuntimeWarning,
            # Skip this method and the hook, to name the line that forks.
            stacklevel=3,
        )


fork_handlers = ForkHandlers()
