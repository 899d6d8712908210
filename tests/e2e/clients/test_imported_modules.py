"""Imports dominate the run time of short commands. These tests count modules, because timing is too noisy for CI."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from dev.harness.cluster import Cluster, without_test_certificate
from dev.harness.paths import PACKAGE_FOLDERS
from quiesce_cli.terminal.main import run

PRODUCT = set(PACKAGE_FOLDERS)
# The libraries that every command may use. What they import differs between versions, so it is not counted.
PROGRAM = """
import json, sys
import click, google.protobuf.json_format, grpc, grpc_status.rpc_status, msgspec
before = set(sys.modules)
from quiesce_cli.terminal.main import run
code = run(sys.argv[1:])
print(json.dumps(sorted(set(sys.modules) - before)))
sys.exit(code)
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The variables for a cluster without TLS. With a daemon's certificate, a command would also sign a token."""
    with without_test_certificate(), Cluster(tmp_path_factory.mktemp("cluster"), size=1) as cluster:
        with cluster.client() as client:
            client.create_database("shop")
            client.database("shop").create_class("City")
            client.database("shop").command("INSERT INTO City SET name = 'Rome'")
        cluster.wait_for_coordinators()
        # Without a policy, `quiesce status` reports an error.
        policy = ["policies", "create", "daily", "--cron", "30 2 * * *", "--keep-daily", "7"]
        assert run([*policy, "--coordinator", cluster.coordinator_address]) == 0
        yield os.environ | {"QUIESCE_CLUSTER": cluster.addresses, "QUIESCE_COORDINATOR": cluster.coordinator_address}


@pytest.mark.parametrize(
    ("arguments", "max_modules", "libraries"),
    [
        pytest.param(["status"], 182, {"cronsim"}, id="status"),
        pytest.param(["console", "--database", "shop", "-c", "SELECT FROM City"], 240, {"lark"}, id="console"),
    ],
)
def test_command_imports_only_what_it_uses(
    environment: dict[str, str], arguments: list[str], max_modules: int, libraries: set[str]
) -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, *arguments], env=environment, timeout=60)
    packages = [module.partition(".")[0] for module in json.loads(output.splitlines()[-1])]
    public_packages = {package for package in packages if not package.startswith("_")}
    advice = "`python -X importtime -m quiesce_cli` shows the reason for each import"
    assert public_packages - sys.stdlib_module_names - PRODUCT - {"click", "google", "grpc"} == libraries, advice
    assert sum(package in PRODUCT for package in packages) <= max_modules, advice
