"""Network namespaces for each node and for the clients, connected by a router that can lose and delay packets.

They are created inside a user namespace of this process. So no privileges are needed if the kernel allows user
namespaces. The namespaces disappear with the last process in them.
"""

import os
import subprocess
import sys
from collections.abc import Sequence

# With a user namespace for normal users, or without one for root if the kernel forbids user namespaces.
_WAYS = (["unshare", "--user", "--map-root-user", "--net", "--mount"], ["unshare", "--net", "--mount"])


class NamespacesUnavailable(Exception):
    """This machine does not allow the creation of network namespaces."""


def run(*command: str) -> str:
    """Run a command of the system, and return its output.

    Raises:
        NamespacesUnavailable: the command is missing, or it failed.
    """
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=30, check=False
        )
    except OSError as error:
        raise NamespacesUnavailable(f"{command[0]}: {error.strerror}") from error
    if done.returncode:
        raise NamespacesUnavailable(f"`{' '.join(command)}`: {done.stderr.strip() or done.returncode}")
    return done.stdout


def reenter(module: str, arguments: Sequence[str]) -> None:
    """Replace this process by `python -m module arguments` in new namespaces. This function never returns.

    Raises:
        NamespacesUnavailable: the kernel refuses, or a tool is missing.
    """
    refusals: list[str] = []
    for way in _WAYS:
        try:
            # Try everything that the run will need, before it starts.
            tools = (
                "ip link add va type veth peer name vb && tc qdisc add dev va root tbf rate 1mbit burst 16kb latency 1s"
            )
            run(*way, "sh", "-c", f"mount -t tmpfs tmpfs /run && {tools} && nsenter --version")
        except NamespacesUnavailable as error:
            refusals.append(str(error))
            continue
        command = [*way, sys.executable, "-m", module, *arguments]
        os.execvp(command[0], command)  # noqa: S606
    raise NamespacesUnavailable("; ".join(refusals))
