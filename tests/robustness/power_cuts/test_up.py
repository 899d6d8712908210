"""After a power cut during the first `quiesce up`, the same command starts a cluster that its user can reach."""

from pathlib import Path

import pytest

from dev.harness.cluster import free_port_range, set_variables, without_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.sync_monitor import SyncMonitor
from dev.harness.waiting import until
from quiesce import Client
from quiesce.contexts import read_contexts
from tests.robustness.power_cuts.machine import Machine
from tests.support.e2e.people import contents, make_database
from tests.support.sampling import sample

# (path pattern, n): the power is cut at the nth fsync that matches the pattern.
# Only the first case runs unless EXHAUSTIVE=1. It leaves the CA key without its certificate.
_CUTS = [
    ("*/certs/.ca.crt.*", 1),
    ("*/work", 1),
    ("*/cluster.json.part", 1),
    ("*/.accounts.key.*", 1),
    ("*/certs/.ca.key.*", 1),
    ("*/certs/node-2/.tls.crt.*", 1),
    *(("*/shop/node-*", number) for number in (1, 4, 8, 16, 32, 64)),
    *(("*/identity.json.part", number) for number in (1, 3, 4)),
    ("*/.contexts.json.*", 1),
]


@pytest.mark.parametrize(("pattern", "number"), sample(_CUTS, len(_CUTS)))
def test_up_can_be_rerun_after_power_cut(
    machine: Machine, monitor: SyncMonitor, tmp_path: Path, pattern: str, number: int
) -> None:
    data = machine.add_disk(tmp_path / "work") / "shop"
    home = machine.add_disk(tmp_path / "home")
    port = free_port_range(4)  # The coordinator and three nodes.

    def start_up(log_name: str) -> Daemon:
        up = Daemon(["up", "--data", str(data), "--first-port", str(port), "-o", "json"], tmp_path / log_name)
        up.start()
        return up

    with without_test_certificate(), set_variables(XDG_CONFIG_HOME=str(home / ".config")):
        with monitor.hold(pattern, number) as held:
            start_up("first.log")
            until(lambda: held, 60, f"fsync {number} of {pattern}")
            machine.cut_power(commit_journal=True)

        addresses = list(start_up("second.log").wait_for_result()["members"].values())
        # The client reads the CA certificate and the token from the context.
        with Client(addresses, timeout=60) as client:
            rids = make_database(client, 10)
        contexts = read_contexts()
        machine.cut_power()

        assert read_contexts() == contexts
        start_up("third.log").wait_for_result()
        with Client(addresses, timeout=60) as client:
            assert contents(client).keys() >= set(rids)
