"""Runs scripts in `quiesce console`."""

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster


def to_console(cluster: Cluster, *arguments: str) -> list[str]:
    return ["console", "--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address, *arguments]


def console(cluster: Cluster, *arguments: str, script: str = "") -> Answer:
    """Run the console to its end, with a script on its standard input."""
    answer = quiesce(*to_console(cluster, "--yes", *arguments), script=script, timeout_s=120)
    assert "Traceback" not in answer.error, answer.error
    return answer


def run(cluster: Cluster, *arguments: str, script: str = "") -> str:
    answer = console(cluster, *arguments, script=script)
    assert answer.code == 0, answer.error
    return answer.output
