"""All processes of these tests use TLS, are forked by one launcher, and report their fsyncs to one monitor."""

import contextlib
from collections.abc import Iterator

import pytest

from dev.harness.cluster import set_variables, use_test_certificate, without_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from dev.harness.sync_monitor import SyncMonitor
from tests.robustness.power_cuts.machine import Machine, enter_mount_namespace
from tests.support.sampling import EXHAUSTIVE


@pytest.fixture(scope="package")
def namespace_error() -> OSError | None:
    """Why this process has no mount namespace of its own; None if it has one."""
    try:
        enter_mount_namespace()
    except OSError as error:
        return error
    return None


@pytest.fixture(scope="package")
def monitor(namespace_error: OSError | None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncMonitor]:
    """It starts after `namespace_error`, so that its threads and the launcher see the mounts."""
    with contextlib.closing(SyncMonitor(tmp_path_factory.mktemp("hook") / "sync_hook.so")) as running:
        yield running


@pytest.fixture(scope="package", autouse=True)
def hooked_launcher(monitor: SyncMonitor, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Launcher]:
    with (
        set_variables(LD_PRELOAD=str(monitor.library)),
        without_test_certificate(),
        contextlib.closing(Launcher()) as launcher,
    ):
        use_test_certificate(tmp_path_factory.mktemp("certificates"))
        Daemon.launcher = launcher
        yield launcher
        Daemon.launcher = None


@pytest.fixture(params=["ext4", "xfs"] if EXHAUSTIVE else ["ext4"])
def machine(
    request: pytest.FixtureRequest,
    namespace_error: OSError | None,
    hooked_launcher: Launcher,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Machine]:
    """A machine without disks. The test is skipped if no disk can be mounted here."""

    def open_machine() -> contextlib.closing[Machine]:
        if namespace_error is not None:
            raise namespace_error
        return contextlib.closing(Machine(tmp_path_factory.mktemp("images"), request.param, hooked_launcher.pid))

    try:
        with open_machine() as probe:
            probe.add_disk(tmp_path_factory.mktemp("probe"))
    except OSError as error:
        pytest.skip(f"NO POWER WAS CUT. That needs root, loop devices and mkfs.{request.param}: {error}")
    with open_machine() as opened:
        yield opened
