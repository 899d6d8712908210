"""The files in deploy/: the configurations are valid, the units start and stop as intended, the alerts fire."""

import json
import os
import re
import runpy
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import click
import pytest
from ruamel.yaml import YAML

from dev.harness.paths import program
from quiesce.client.connections import split_addresses
from quiesce.errors import ExitCode, Scope, list_error_classes
from quiesce_cli.terminal.commands.cluster.coordinator import start_coordinator
from quiesce_cli.terminal.commands.cluster.node import start_node
from quiesce_cli.terminal.main import cli
from quiesce_cli.terminal.policy_file import read_policy_file
from quiesce_coordinator.config import KEYS as COORDINATOR_KEYS
from quiesce_coordinator.config import CoordinatorConfig, parse_coordinator_config
from quiesce_coordinator.scheduling.spec import normalize_spec
from quiesce_core.daemon.configuration import read_toml
from quiesce_node.config import KEYS as NODE_KEYS
from quiesce_node.config import NodeConfig, parse_node_config
from tests.support.deployment.deploy_files import list_known_variables, parse_arguments
from tests.support.deployment.kubernetes import MANIFESTS
from tests.support.e2e.metrics import dashboard_queries


def test_the_node_example_is_valid(project_root: Path) -> None:
    config = parse_node_config(read_toml(project_root / "deploy" / "config" / "node.toml", NODE_KEYS))
    assert set(config.members) == {1, 2, 3}
    assert config.members[config.node_id] == config.advertise


def test_the_coordinator_example_is_valid(project_root: Path) -> None:
    config = parse_coordinator_config(
        read_toml(project_root / "deploy" / "config" / "coordinator.toml", COORDINATOR_KEYS)
    )
    assert len(config.cluster) == 3
    assert config.timeouts.lease_ms == 30_000


@pytest.mark.parametrize("daemon", ["node", "coordinator"])
def test_a_unit_starts_its_daemon_with_its_file(project_root: Path, daemon: str) -> None:
    unit = (project_root / "deploy" / "systemd" / f"quiesce-{daemon}.service").read_text()
    assert f"ExecStart=/opt/quiesce/bin/quiesce {daemon} --config /etc/quiesce/{daemon}.toml\n" in unit
    assert ("Service", "OOMPolicy", "continue") in sections(unit)
    (codes,) = re.findall(r"^RestartPreventExitStatus=(.*)$", unit, re.MULTILINE)
    of_data = {ExitCode.DAMAGED} if daemon == "node" else set()
    assert {int(code) for code in codes.split()} == {ExitCode.INVALID, ExitCode.FINAL, *of_data}


def test_a_node_is_not_restarted_if_an_operator_must_act_first() -> None:
    final = {
        error.name for error in list_error_classes() if error.exit_code in (2, 8, 10) and error.scope is Scope.NODE
    }
    of_data = {"DamagedLog", "DamagedStore", "DiskFailed", "DirectoryNotEmpty", "DirectoryLost", "LogRolledBack"}
    of_data |= {"DatabaseNotRestored", "DataDirectoryTooOld", "StandbyOutdated", "WritesLost"}
    of_data |= {"FileAccessDenied", "WrongUser", "ClusterAlreadyExists"}
    assert final == {"InvalidConfiguration", "NodeBelowLevel", "NodeRemoved", "UpgradeRequired", *of_data}


@pytest.mark.parametrize("daemon", ["node", "coordinator", "web"])
@pytest.mark.extended
def test_systemd_accepts_unit(project_root: Path, tmp_path: Path, daemon: str) -> None:
    unit = (project_root / "deploy" / "systemd" / f"quiesce-{daemon}.service").read_text()
    # It checks that the program exists, so the unit gets the path of this environment.
    there = tmp_path / f"quiesce-{daemon}.service"
    there.write_text(unit.replace("/opt/quiesce/bin/quiesce", f"{Path(sys.executable).parent}/quiesce"))
    command = [
        program("systemd-analyze", "Debian's package systemd"),
        "verify",
        "--man=no",
        "--recursive-errors=no",
        there,
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    # It reports unknown settings as warnings, and still succeeds.
    assert (done.returncode, done.stderr + done.stdout) == (0, "")


def sections(unit: str) -> list[tuple[str, str, str]]:
    """Return (section, key, value) of each line."""
    section = ""
    found = list[tuple[str, str, str]]()
    for line in unit.splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif line and not line.startswith("#"):
            key, _, value = line.partition("=")
            found.append((section, key, value))
    return found


def test_units_may_write_to_configured_directories(project_root: Path) -> None:
    config = parse_node_config(read_toml(project_root / "deploy" / "config" / "node.toml", NODE_KEYS))
    read = read_toml(project_root / "deploy" / "config" / "coordinator.toml", COORDINATOR_KEYS)
    repository = parse_coordinator_config(read).repositories["default"]
    for daemon in ("node", "coordinator"):
        lines = sections((project_root / "deploy" / "systemd" / f"quiesce-{daemon}.service").read_text())
        assert len(lines) == len(set(lines))
        of_service = {key: value for section, key, value in lines if section == "Service"}
        assert of_service["ProtectSystem"] == "strict"
        # A missing repository must not prevent a daemon from starting.
        assert of_service["ReadWritePaths"] == f"-{repository}"
        if daemon == "node":
            assert config.data.is_relative_to(f"/var/lib/{of_service['StateDirectory']}")
            assert float(of_service["TimeoutStopSec"].removesuffix("s")) > 2 * config.drain_grace
    assert ("Unit", "StartLimitIntervalSec", "0") in lines


NODES = ("node-1", "node-2", "node-3")
COORDINATORS = ("coordinator-1", "coordinator-2")
REPOSITORY = "/var/lib/quiesce-repository"
CERTIFICATES = "/var/lib/quiesce-certs"


@pytest.fixture(scope="module")
def compose(project_root: Path) -> dict[str, Any]:
    found: dict[str, Any] = YAML(typ="safe").load(project_root / "deploy" / "compose.yaml")
    return found


def environment(service: dict[str, Any]) -> dict[str, str]:
    """Return the variables of a service; `${NAME:-default}` has its default."""
    texts = {name: str(value) for name, value in service.get("environment", {}).items()}
    return {n: v.partition(":-")[2].removesuffix("}") if v.startswith("${") else v for n, v in texts.items()}


def node_of(compose: dict[str, Any], name: str) -> NodeConfig:
    service = compose["services"][name]
    assert service["entrypoint"] == ["python3", "/etc/quiesce/start_node.py"]
    # The first start: no member answers.
    with (
        mock.patch.dict(os.environ, environment(service)),
        mock.patch("quiesce.Client"),
        mock.patch("quiesce_core.server.daemon_certificate.get_daemon_credentials", dict),
        mock.patch("os.execvp") as execvp,
    ):
        runpy.run_path(str(MANIFESTS / "start_node.py"))
    return parse_node_config(parse_arguments(start_node, execvp.call_args.args[1][2:], environment(service)))


def coordinator_of(compose: dict[str, Any], name: str) -> CoordinatorConfig:
    service = compose["services"][name]
    assert service["command"][0] == "coordinator"
    return parse_coordinator_config(parse_arguments(start_coordinator, service["command"][1:], environment(service)))


def volumes(service: dict[str, Any]) -> dict[str, str]:
    """Map each mount point to its volume name."""
    return {place: name for name, place in (text.split(":")[:2] for text in service["volumes"])}


@pytest.mark.extended
def test_compose_file_follows_schema(project_root: Path) -> None:
    command = [sys.executable, "-m", "check_jsonschema", "--builtin-schema", "vendor.compose-spec"]
    done = subprocess.run(
        [*command, project_root / "deploy" / "compose.yaml"], capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_compose_has_three_nodes_and_two_coordinators(compose: dict[str, Any]) -> None:
    configs = [node_of(compose, name) for name in NODES]
    assert [config.node_id for config in configs] == [1, 2, 3]
    assert len({(config.cluster_name, tuple(config.members.items())) for config in configs}) == 1
    for name, config in zip(NODES, configs, strict=True):
        # The name of a service is its host name.
        assert config.advertise == config.members[config.node_id] == f"{name}:{config.listen.rpartition(':')[2]}"
    both = [coordinator_of(compose, name) for name in COORDINATORS]
    # The other coordinator sends clients to this address of the leader.
    assert [config.own_address for config in both] == [f"{name}:7100" for name in COORDINATORS]
    assert replace(both[0], advertise="") == replace(both[1], advertise="")
    assert sorted(both[0].cluster) == sorted(configs[0].members.values())
    assert both[0].repositories == {"default": REPOSITORY}
    assert {config.repository for config in configs} == {REPOSITORY}
    # /tmp is too small for a drill.
    assert both[0].spool_directory.parent == Path("/var/lib/quiesce")
    assert set(compose["services"]) == {*NODES, *COORDINATORS, "policies", "certificates"}


def test_every_compose_variable_is_used(compose: dict[str, Any]) -> None:
    everybody = {"QUIESCE_CLUSTER", "QUIESCE_COORDINATOR", "QUIESCE_CERTIFICATES"}
    for name, service in compose["services"].items():
        if name == "certificates":
            continue
        command = start_node if name in NODES else start_coordinator if name in COORDINATORS else None
        known = everybody | (list_known_variables(command) if command else set())
        assert set(service["environment"]) <= known
        addresses = environment(service)
        assert [a.partition(":")[0] for a in split_addresses(addresses["QUIESCE_COORDINATOR"])] == list(COORDINATORS)
        if command:
            assert [a.partition(":")[0] for a in split_addresses(addresses["QUIESCE_CLUSTER"])] == list(NODES)


def test_each_node_has_its_own_volume_and_all_have_the_repository(compose: dict[str, Any]) -> None:
    for name in NODES:
        places = volumes(compose["services"][name])
        assert places == {"/var/lib/quiesce": name, REPOSITORY: "repository", CERTIFICATES: "certificates"}
        # The working directory of the image is the volume.
        assert node_of(compose, name).data == Path.cwd() / name
    for name in COORDINATORS:
        assert volumes(compose["services"][name]) == {
            "/var/lib/quiesce": name,
            REPOSITORY: "repository",
            CERTIFICATES: "certificates",
        }
    assert set(compose["volumes"]) == {*NODES, *COORDINATORS, "repository", "certificates"}


def test_health_check_uses_listen_address(compose: dict[str, Any]) -> None:
    health = cli.get_command(click.Context(cli), "health")
    assert health is not None
    for name in (*NODES, *COORDINATORS):
        check = compose["services"][name]["healthcheck"]["test"]
        assert check[:3] == ["CMD", "quiesce", "health"]
        values = parse_arguments(health, check[3:], {})
        listen = (node_of(compose, name) if name in NODES else coordinator_of(compose, name)).listen
        assert values["address"].rpartition(":")[2] == listen.rpartition(":")[2]
        # A standby coordinator does not lead, and a drained node does not serve. Both are healthy.
        assert values["service"] == ""
        assert values["timeout_ms"] < int(compose["services"][name]["healthcheck"]["timeout"].removesuffix("s")) * 1000


def test_compose_applies_the_example_policies(compose: dict[str, Any], project_root: Path) -> None:
    # tests/e2e/deployment/test_helm_policies.py runs this script against a cluster.
    service = compose["services"]["policies"]
    _, script, file = map(Path, service["entrypoint"])
    copy_line = f"COPY {(MANIFESTS / script.name).relative_to(project_root)} {script.parent}/"
    assert copy_line in (project_root / "deploy" / "Containerfile").read_text()
    [policy] = read_policy_file(project_root / "deploy" / volumes(service)[str(file.parent)] / file.name)
    assert normalize_spec(policy.spec).name == "nightly"


def test_compose_publishes_no_ports_and_uses_least_privilege(compose: dict[str, Any], project_root: Path) -> None:
    for service in compose["services"].values():
        assert "ports" not in service
        assert service["cap_drop"] == ["ALL"]
        assert service["read_only"] is True
    text = (project_root / "deploy" / "Containerfile").read_text()
    users = [line.split()[1] for line in text.splitlines() if line.startswith("USER ")]
    assert users == ["10001:10001"]
    # USER must be in the last stage to apply to the final image.
    assert text.rindex("USER ") > text.rindex("FROM ")


def test_image_sources_exist_and_are_not_ignored(compose: dict[str, Any], project_root: Path) -> None:
    for service in compose["services"].values():
        assert service["build"] == {"context": "..", "dockerfile": "deploy/Containerfile"}
    lines = (project_root / "deploy" / "Containerfile").read_text().splitlines()
    copied = [path for line in lines if re.match("COPY (?!--from)", line) for path in line.split()[1:-1]]
    kept = {line[1:] for line in (project_root / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    assert len(copied) > 7
    for path in copied:
        assert (project_root / path).exists()
        # Of core/native, only the sources are kept, not the output of a build.
        assert any(Path(kept_path).is_relative_to(path) for kept_path in kept), path


@pytest.mark.extended
def test_the_alerts_fire_when_they_should(project_root: Path) -> None:
    promtool = program("promtool", "Debian's package prometheus")
    rules = project_root / "deploy" / "prometheus"
    done = subprocess.run(
        [promtool, "test", "rules", rules / "rules_test.yml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.extended
def test_prometheus_accepts_dashboard_queries(project_root: Path, tmp_path: Path) -> None:
    promtool = program("promtool", "Debian's package prometheus")
    queries = dashboard_queries(project_root / "deploy" / "grafana" / "dashboard.json")
    rules = [{"record": f"query:{number}", "expr": query} for number, (query, _) in enumerate(queries)]
    file = tmp_path / "rules.json"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    done = subprocess.run([promtool, "check", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_dashboard_has_the_form_that_grafana_imports(project_root: Path) -> None:
    board = json.loads((project_root / "deploy" / "grafana" / "dashboard.json").read_text())
    variables = {variable["name"] for variable in board["templating"]["list"]}
    # Without an id, Grafana creates the dashboard, or replaces the one with the same uid.
    assert ("id" in board, board["uid"], board["schemaVersion"] >= 36) == (False, "quiesce", True)
    assert [panel["title"] for panel in board["panels"] if panel["type"] == "row"] == [
        *("Cluster", "Requests", "Backups", "Repositories", "Continuous backup")
    ]
    covered = set[tuple[int, int]]()
    for panel in board["panels"]:
        place = panel["gridPos"]
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert not cells & covered, f"{panel['title']} lies on another panel"
        assert max(x for x, _ in cells) < 24
        covered |= cells
        if panel["type"] == "row":
            continue
        assert panel["fieldConfig"]["defaults"]["unit"]
        for target in panel["targets"]:
            # An expression with a certain data source would work in one Grafana only.
            assert target["datasource"] == panel["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
            assert set(re.findall(r"\$(\w+)", target["expr"])) <= variables | {"__rate_interval"}
    assert len({panel["id"] for panel in board["panels"]}) == len(board["panels"])


@pytest.fixture
def distributions(project_root: Path) -> dict[str, dict[str, Any]]:
    """The table `project` of each pyproject.toml, by the name of its distribution."""
    paths = [project_root / folder / "pyproject.toml" for folder in (".", "core", "client")]
    projects = [tomllib.loads(path.read_text())["project"] for path in paths]
    return {project["name"]: project for project in projects}


def test_distributions_and_chart_have_one_version(project_root: Path, distributions: dict[str, dict[str, Any]]) -> None:
    version = YAML(typ="safe").load(project_root / "deploy/helm/quiesce/Chart.yaml")["version"]
    assert {project["version"] for project in distributions.values()} == {version}
    # They use each other's internal modules, so pip must not combine different versions.
    assert f"quiesce=={version}" in distributions["quiesce-core"]["dependencies"]
    assert f"quiesce=={version}" in distributions["quiesce-server"]["dependencies"]
    assert f"quiesce-core=={version}" in distributions["quiesce-server"]["dependencies"]
