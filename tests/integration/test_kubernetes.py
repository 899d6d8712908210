"""The chart and the manifests are valid, and the daemons understand every command and variable in them."""

import contextlib
import functools
import json
import os
import re
import runpy
import shlex
import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from unittest import mock

import click
import kubernetes_validate
import pytest
import yaml

import quiesce
from quiesce.errors import FileUnusable, NoAnswer, QuiesceError
from quiesce.rpc.conversion import to_model
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE, Member, MemberList, NodeStatus
from quiesce_cli.terminal.commands.backups.restore import restore_snapshot
from quiesce_cli.terminal.commands.cluster.coordinator import start_coordinator
from quiesce_cli.terminal.commands.cluster.node import start_node
from quiesce_cli.terminal.commands.cluster.web import run_web_server
from quiesce_cli.terminal.main import cli
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_node.config import parse_node_config
from quiesce_node.data_directory import IDENTITY_FILE
from tests.support.deployment.deploy_files import list_known_variables, parse_arguments
from tests.support.deployment.kubernetes import (
    CHART,
    COORDINATORS,
    MANIFESTS,
    MEMBER_CHECK,
    NODE_SET,
    NODES,
    POLICY_CHECK,
    POLICY_JOB,
    RESTORE_JOB,
    WEB_SERVER,
    get_container,
    get_pod_spec,
    render_chart,
    render_overlay,
    resolve_process,
)
from tests.support.tools.output import to_client_result

# These tests need Helm and kubectl.
pytestmark = pytest.mark.extended

# `quiesce` commands in the pods read these, and so do the daemons.
COMMON_VARIABLES = {"QUIESCE_CLUSTER", "QUIESCE_COORDINATOR", "QUIESCE_CERTIFICATES", "QUIESCE_KEY_FILE"}
OTHER_VALUES = {
    "image": "here/quiesce:7", "replicas": "5", "storage": "1Ti", "storageClass": "fast", "minLockDays.default": "1234",
    "coordinators.temporaryStorage": "77Gi", "jobs.resources.limits.memory": "7Gi", "singleMachine": "true",
    "nodes.resources.limits.memory": "9Gi", "clusterName": "2026", "repository": "s3://near/bank",
    "repositories.offsite": "s3://far/bank?profile=far", "keySecret": "bank-key", "repositorySecret": "bank-variables",
    "profileSecret": "bank-profiles", "serviceAccount.name": "bank-account",
    "serviceAccount.annotations.role": "bank-role", "settings.QUIESCE_COORDINATOR_LEASE": "77s",
    "bootstrap.recovery.snapshot": "bank-snapshot", "bootstrap.recovery.repository": "offsite",
    "bootstrap.recovery.sourceCluster": "old-bank", "web.enabled": "true", "web.tlsSecret": "bank-https",
    "web.names[0]": "bank.example", "bootstrap.recovery.at": "12345678901",
    "policies[0].name": "bank-policy", "policies[0].schedule.every": "77h", "policies[0].copy_to[0]": "offsite",
    "externalAccess.enabled": "true", "externalAccess.sourceRanges[0]": "203.0.113.0/24",
    "externalAccess.annotations.scheme": "bank-internal",
}  # fmt: skip
OTHER_OPTIONS = ("--set", ",".join(f"{name}={value}" for name, value in OTHER_VALUES.items()))
POD_OWNERS = (NODE_SET, COORDINATORS, RESTORE_JOB, MEMBER_CHECK, POLICY_JOB, POLICY_CHECK, WEB_SERVER)
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
ZONE_RULE = {"topologyKey": "zone"}
# These have the same names in a pod.
SPEC_VALUES = {
    "imagePullSecrets": [{"name": "registry"}],
    "nodeSelector": {"pool": "general"},
    "tolerations": [{"key": "database", "operator": "Exists"}],
    "topologySpreadConstraints": [{"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}],
    "priorityClassName": "high",
}
POD_VALUES = SPEC_VALUES | {
    "affinity": {"podAntiAffinity": {REQUIRED: [ZONE_RULE]}},
    "imagePullPolicy": "Always",
    "commonLabels": {"team": "data"},
    "podLabels": {"app": "wrong", "tier": "store"},
    "podAnnotations": {"mesh": "off"},
    "podSecurityContext": {"runAsUser": 1000680000},
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraEnvFrom": [{"secretRef": {"name": "proxy"}}],
    "extraVolumes": [{"name": "trust", "configMap": {"name": "trust"}}],
    "extraVolumeMounts": [{"name": "trust", "mountPath": "/trust"}],
}
POD_OPTIONS = tuple(f"--set-json={name}={json.dumps(value)}" for name, value in POD_VALUES.items())
WAITING_STATUS = NodeStatus(serving=SERVING_STATE_AWAITING_RESTORE)
SERVING_STATUS = NodeStatus()
NO_ANSWER = NoAnswer(addresses="all", seconds="2", detail="none")

# Do not change the results.
render_cached_chart = functools.cache(render_chart)


def process(owner: tuple[str, str], *options: str, pod: str = "quiesce-2") -> tuple[list[str], dict[str, str]]:
    objects = render_cached_chart(*options)
    return resolve_process(objects, get_container(objects, owner), {"metadata.name": pod, "status.podIP": "10.0.0.9"})


def test_objects_follow_the_schemas_of_kubernetes() -> None:
    for manifest in render_cached_chart(*OTHER_OPTIONS, *POD_OPTIONS).values():
        kubernetes_validate.validate(manifest, kubernetes_validate.latest_version(), strict=True)


def test_copy_of_the_chart_makes_the_same_objects_as_kustomize(tmp_path: Path) -> None:
    objects = render_chart("--no-hooks", chart=shutil.copytree(CHART, tmp_path / "chart", symlinks=True))
    # Only Helm needs these, for upgrades.
    del objects["ConfigMap", "quiesce-policies"]
    del objects[NODE_SET]["metadata"]["annotations"]
    for owner in (NODE_SET, COORDINATORS):
        del objects[owner]["spec"]["template"]["metadata"]["annotations"]["checksum/settings"]
    assert objects == render_overlay()


def test_each_value_of_the_chart_has_an_effect() -> None:
    assert {re.split(r"\W", name)[0] for name in OTHER_VALUES | POD_VALUES} == yaml.safe_load(
        (CHART / "values.yaml").read_text()
    ).keys()
    text = str(render_chart(*OTHER_OPTIONS, namespace="else"))
    for value in OTHER_VALUES.values():
        assert value in text
    assert ".else.svc" in text
    for default in (".quiesce.svc", "'quiesce-key'", "'quiesce-profiles'", "'quiesce-s3'", "'image': 'quiesce"):
        assert default not in text
    assert "'serviceAccountName': 'quiesce'" not in text


@pytest.mark.parametrize(
    "value",
    [
        "replicas=1",
        "replicas=12",
        "replica=3",
        "nodes.toleration=x",
        "web.enable=true",
        "jobs.tolerations=x",
        "bootstrap.recovery.snapshots=x",
        "bootstrap.recovery.repository=x",
        "policies=x",
        "minLockDays.ofsite=14",
        "externalAccess.type=ClusterIP",
        "externalAccess.sourceRanges={203.0.113.7}",
    ],
)
def test_chart_refuses_invalid_value(value: str) -> None:
    with pytest.raises(ValueError, match=value.partition("=")[0].rpartition(".")[2]):
        render_chart("--set", value)


@pytest.mark.parametrize("service_type", ["LoadBalancer", "NodePort"])
def test_external_access_exposes_only_the_client_ports(service_type: str) -> None:
    ranges = ["203.0.113.0/24", "2001:db8::/32"]
    access = {"enabled": True, "type": service_type, "sourceRanges": ranges}
    objects = render_chart(f"--set-json=externalAccess={json.dumps(access)}")
    defaults = render_cached_chart()
    owners = {"quiesce-external": NODE_SET, "quiesce-coordinator-external": COORDINATORS}

    assert objects.keys() - defaults.keys() == {
        (kind, name) for kind in ("Service", "NetworkPolicy") for name in owners
    }
    # No pod restarts, and no other Service or policy is opened.
    assert {key: objects[key] for key in defaults} == defaults
    for name, owner in owners.items():
        pods = objects[owner]["spec"]["selector"]
        [port] = [port["containerPort"] for port in get_container(objects, owner)["ports"] if port["name"] == "clients"]
        service = objects["Service", name]["spec"]
        assert (service["type"], service["selector"]) == (service_type, pods["matchLabels"])
        assert service["ports"] == [{"name": "clients", "port": port}]
        # Kubernetes rejects this field for other types.
        assert service.get("loadBalancerSourceRanges") == (ranges if service_type == "LoadBalancer" else None)
        policy = objects["NetworkPolicy", name]["spec"]
        assert policy["podSelector"] == pods
        assert policy["ingress"] == [
            {"ports": [{"port": port}], "from": [{"ipBlock": {"cidr": cidr}} for cidr in ranges]}
        ]


def test_external_access_needs_source_ranges() -> None:
    with pytest.raises(ValueError, match="list the networks that may connect"):
        render_chart("--set", "externalAccess.enabled=true")


def test_only_an_installation_with_recovery_has_the_job() -> None:
    assert RESTORE_JOB in render_cached_chart(*OTHER_OPTIONS)
    assert RESTORE_JOB not in render_cached_chart()
    upgraded = render_chart(*OTHER_OPTIONS, "--is-upgrade", "--no-hooks", "--set", "serviceAccount.create=false")
    assert [key for key in upgraded if key[0] in ("Job", "ServiceAccount")] == [POLICY_JOB]


@pytest.mark.parametrize("change", ["image=here/quiesce:8", "podLabels.tier=store", "jobs.resources.limits.memory=2Gi"])
def test_chart_that_is_rendered_again_changes_no_existing_job(change: str) -> None:
    old = render_cached_chart(*OTHER_OPTIONS)
    new = render_chart(*OTHER_OPTIONS, "--set", change)
    for job in (RESTORE_JOB, MEMBER_CHECK, POLICY_JOB, POLICY_CHECK):
        assert new[job]["metadata"]["name"] != old[job]["metadata"]["name"]
        assert new[job]["metadata"]["labels"] == {"app": job[1]}


def test_same_values_give_the_same_objects() -> None:
    assert render_chart(*OTHER_OPTIONS) == render_cached_chart(*OTHER_OPTIONS)


def test_removing_the_recovery_restarts_no_daemon() -> None:
    restoring = render_chart("--set", "bootstrap.recovery.at=end")
    restored = render_cached_chart()
    changed = {key for key in restoring if restoring[key] != restored.get(key)}
    assert changed == {RESTORE_JOB, ("ConfigMap", "quiesce-settings")}
    assert render_chart("--set", "settings.HTTPS_PROXY=proxy:3128")[NODE_SET] != restored[NODE_SET]


def test_web_server_gets_its_public_url() -> None:
    command, variables = process(WEB_SERVER, "--set", "web.enabled=true,web.publicUrl=https://db.example/quiesce")
    assert "--public-url=https://db.example/quiesce" in command
    assert parse_arguments(run_web_server, command[2:], variables)["public_url"].path == "/quiesce/"


def test_chart_refuses_policy_with_unknown_repository() -> None:
    with pytest.raises(ValueError, match="policy `bank-policy` uses the repository `ofsite`"):
        render_chart(*OTHER_OPTIONS, "--set", "policies[0].copy_to[0]=ofsite")


def test_changed_policy_gets_a_new_job_and_restarts_no_daemon() -> None:
    old = render_cached_chart(*OTHER_OPTIONS)
    new = render_chart(*OTHER_OPTIONS, "--set", "policies[0].schedule.every=1h")
    assert {key for key in old if old[key] != new[key]} == {POLICY_JOB, ("ConfigMap", "quiesce-policies")}
    assert old[POLICY_JOB]["metadata"]["name"] != new[POLICY_JOB]["metadata"]["name"]


def test_helm_waits_for_the_policies_only_after_an_upgrade_or_rollback() -> None:
    objects = render_cached_chart(*OTHER_OPTIONS)
    assert objects[POLICY_CHECK]["metadata"]["annotations"]["helm.sh/hook"] == "post-upgrade,post-rollback"
    assert "annotations" not in objects[POLICY_JOB]["metadata"]
    assert not {POLICY_JOB, POLICY_CHECK} & render_cached_chart().keys()


def test_target_alone_starts_a_restore() -> None:
    objects = render_chart("--set-string", "bootstrap.recovery.before=00000000000000e1")
    assert "'latest', '--before=00000000000000e1'" in str(objects[RESTORE_JOB])
    assert "QUIESCE_NODE_AWAIT_RESTORE" in str(objects)


def test_standby_is_an_option_of_the_restore() -> None:
    objects = render_chart("--set", "bootstrap.recovery.at=end,bootstrap.recovery.standby=true")
    assert "'--standby'" in str(objects[RESTORE_JOB])
    assert "'QUIESCE_NODE_STANDBY': 'true'" in str(objects)
    assert objects[NODE_SET] == render_cached_chart()[NODE_SET], "removing `bootstrap` restarts no node"


@pytest.mark.parametrize("owner", POD_OWNERS)
def test_common_values_reach_every_pod(owner: tuple[str, str]) -> None:
    objects = render_cached_chart(*OTHER_OPTIONS, *POD_OPTIONS)
    assert {key for key, manifest in objects.items() if "template" in manifest.get("spec", ())} == {*POD_OWNERS}
    assert all(manifest["metadata"]["labels"]["team"] == "data" for manifest in objects.values())
    metadata = objects[owner]["spec"]["template"]["metadata"]
    spec = get_pod_spec(objects, owner)
    app = "quiesce-node" if owner == NODE_SET else owner[1]
    assert metadata["labels"] == {"app": app, "team": "data", "tier": "store"}
    assert metadata["annotations"]["mesh"] == "off"
    assert {name: spec[name] for name in SPEC_VALUES} == SPEC_VALUES
    assert (spec["affinity"], spec["securityContext"]) == (POD_VALUES["affinity"], POD_VALUES["podSecurityContext"])
    assert spec["volumes"][-1:] == POD_VALUES["extraVolumes"]
    assert spec["serviceAccountName"] == ("default" if owner == WEB_SERVER else "bank-account")
    for container in (*spec["containers"], *spec.get("initContainers", ())):
        assert (container["image"], container["imagePullPolicy"]) == ("here/quiesce:7", "Always")
        for field, name in {"env": "extraEnv", "envFrom": "extraEnvFrom", "volumeMounts": "extraVolumeMounts"}.items():
            assert container[field][-1:] == POD_VALUES[name]


def test_component_replaces_common_value_and_nodes_stay_apart() -> None:
    objects = render_chart(*POD_OPTIONS, "--set=nodes.nodeSelector.disk=fast", "--set-json=nodes.tolerations=[]")
    nodes = get_pod_spec(objects, NODE_SET)
    coordinators = get_pod_spec(objects, COORDINATORS)
    assert (nodes["nodeSelector"], coordinators["nodeSelector"]) == ({"disk": "fast"}, {"pool": "general"})
    assert "tolerations" not in nodes
    rules = nodes["affinity"]["podAntiAffinity"][REQUIRED]
    assert [rule["topologyKey"] for rule in rules] == ["kubernetes.io/hostname", "zone"]
    assert coordinators["affinity"]["podAntiAffinity"][REQUIRED] == [ZONE_RULE]


def test_single_machine_has_space_for_all_nodes() -> None:
    objects = render_cached_chart(*OTHER_OPTIONS)
    assert "affinity" not in get_pod_spec(objects, NODE_SET)
    assert get_container(objects, NODE_SET)["resources"]["requests"] == {"cpu": "50m", "memory": "128Mi"}


def test_first_revision_checks_the_members_before_a_rollback() -> None:
    assert render_cached_chart()[MEMBER_CHECK]["metadata"]["annotations"]["helm.sh/hook"] == "pre-rollback"


def test_nodes_need_different_machines() -> None:
    template = render_cached_chart()[NODE_SET]["spec"]["template"]
    assert template["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] == [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": template["metadata"]["labels"]}}
    ]


@pytest.mark.parametrize("owner", [NODE_SET, COORDINATORS])
def test_daemons_mount_the_files_that_their_variables_name(owner: tuple[str, str]) -> None:
    mounts = {Path(mount["mountPath"]) for mount in get_container(render_cached_chart(), owner)["volumeMounts"]}
    _, variables = process(owner)
    for name in ("QUIESCE_KEY_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"):
        assert Path(variables[name]).parent in mounts


def test_web_server_gets_no_secret_of_the_daemons() -> None:
    objects = render_cached_chart(*OTHER_OPTIONS)
    secrets = [volume["secret"] for volume in get_pod_spec(objects, WEB_SERVER)["volumes"] if "secret" in volume]
    assert [(secret["secretName"], secret.get("items")) for secret in secrets] == [
        ("quiesce-certificate", [{"key": "ca.crt", "path": "ca.crt"}]),
        ("bank-https", None),
    ]
    command, variables = process(WEB_SERVER, "--set", "web.enabled=true")
    assert variables.keys() == {"QUIESCE_CA", "QUIESCE_CLUSTER", "QUIESCE_COORDINATOR"}
    # Without HTTPS, no other pod can connect.
    assert parse_arguments(run_web_server, command[2:], variables)["listen"] == "127.0.0.1:2480"


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[mock.Mock]:
    """What the cluster answers to the scripts of the pods. The working directory is an empty volume."""
    client = mock.MagicMock()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(quiesce, "Client", client)
    # The directory of the certificates only exists in a pod.
    monkeypatch.setattr("quiesce_core.server.daemon_certificate.get_daemon_credentials", dict)
    with mock.patch.dict(os.environ):
        yield client.return_value.__enter__.return_value.admin


def run_script(command: list[str], variables: Mapping[str, str]) -> list[str]:
    """Run the script of a container. Return the command that it becomes, if any."""
    assert (command[0], Path(command[1]).parent) == ("python3", Path("/etc/quiesce"))
    os.environ.update(variables)
    with mock.patch("os.execvp") as execvp, mock.patch("sys.argv", command[1:]), mock.patch("time.sleep"):
        runpy.run_path(str(MANIFESTS / Path(command[1]).name))
    return execvp.call_args.args[1] if execvp.called else []


@pytest.mark.parametrize("answer", [NO_ANSWER, [(Member(), NodeStatus(leader_id=0))]])
def test_initial_pods_bootstrap_cluster(admin: mock.Mock, tmp_path: Path, answer: object) -> None:
    admin.statuses.side_effect = [answer]
    words = run_script(*process(NODE_SET))
    assert words[:2] == ["quiesce", "node"]
    config = parse_node_config(parse_arguments(start_node, words[2:], {}))
    assert (config.node_id, config.members, config.cluster_name) == (3, NODES, "shop")
    assert (config.data, config.repository, config.await_restore) == (tmp_path / "node-3", "s3://backups/shop", False)


def test_pods_of_a_recovery_wait_for_the_restore(admin: mock.Mock) -> None:
    admin.statuses.side_effect = NO_ANSWER
    config = parse_node_config(parse_arguments(start_node, run_script(*process(NODE_SET, *OTHER_OPTIONS))[2:], {}))
    assert (config.cluster_name, config.await_restore) == ("2026", True)


def test_a_pod_keeps_the_node_of_its_volume(admin: mock.Mock, tmp_path: Path) -> None:
    (tmp_path / "node-7").mkdir()
    (tmp_path / "node-7" / IDENTITY_FILE).touch()
    assert run_script(*process(NODE_SET)) == ["quiesce", "node", "--node-id", "7", "--data", "node-7"]


@pytest.mark.parametrize(
    ("directories", "started"),
    [(("node-7", "salvaged-7"), "node-7"), (("before-salvage-1", "salvaged-7"), "salvaged-7")],
)
def test_interrupted_salvage_leaves_one_node(admin: mock.Mock, directories: tuple[str, ...], started: str) -> None:
    for name in directories:
        Path(name).mkdir()
        Path(name, IDENTITY_FILE).write_text(name)
    assert run_script(*process(NODE_SET))[2:] == ["--node-id", "7", "--data", "node-7"]
    assert Path("node-7", IDENTITY_FILE).read_text() == started


@pytest.mark.parametrize(("age_s", "message"), [(0, "The salvage failed"), (601, "is ignored")])
def test_failed_or_expired_salvage_keeps_the_node(
    admin: mock.Mock, capfd: pytest.CaptureFixture[str], age_s: int, message: str
) -> None:
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    Path("node-7").mkdir()
    Path("node-7", IDENTITY_FILE).write_text("damaged")
    Path("salvage.signal").touch()
    os.utime("salvage.signal", (0, time.time() - age_s))
    assert run_script(*process(NODE_SET))[2:] == ["--node-id", "7", "--data", "node-7"]
    assert message in capfd.readouterr().out
    assert list(Path().iterdir()) == [Path("node-7")]


@pytest.mark.parametrize("pod", ["quiesce-2", "quiesce-3"])
def test_an_empty_volume_gets_a_new_id_from_the_cluster(admin: mock.Mock, pod: str) -> None:
    command, variables = process(NODE_SET, *OTHER_OPTIONS, pod=pod)
    address = variables["QUIESCE_NODE_ADVERTISE"]
    admin.statuses.return_value = [(Member(), answer) for answer in (NO_ANSWER, NodeStatus(), NodeStatus(leader_id=1))]
    admin.add_node.return_value = MemberList(members=[Member(node_id=1), Member(node_id=9, address=address)])
    config = parse_node_config(parse_arguments(start_node, run_script(command, variables)[2:], {}))
    assert (config.node_id, config.join, config.await_restore) == (9, tuple(NODES.values()), False)
    admin.add_node.assert_called_once_with(0, address)


def test_pod_waits_for_cluster_that_it_cannot_bootstrap(admin: mock.Mock) -> None:
    admin.statuses.side_effect = NO_ANSWER
    with pytest.raises(SystemExit, match="no cluster"):
        run_script(*process(NODE_SET, pod="quiesce-3"))


def test_job_restores_when_all_nodes_wait(admin: mock.Mock) -> None:
    admin.status.side_effect = map(to_client_result, [WAITING_STATUS, NO_ANSWER, *[WAITING_STATUS] * 3])
    words = run_script(*process(RESTORE_JOB, *OTHER_OPTIONS))
    assert words[:2] == ["quiesce", "restore"]
    values = parse_arguments(restore_snapshot, words[2:], {})
    assert (values["snapshot"], values["repository"], values["source_cluster"]) == (
        "bank-snapshot",
        "offsite",
        "old-bank",
    )


def test_job_succeeds_without_restore_only_in_a_restored_cluster(admin: mock.Mock) -> None:
    job = process(RESTORE_JOB, *OTHER_OPTIONS)
    admin.status.return_value, admin.members.return_value = to_model(SERVING_STATUS), to_model(MemberList())
    with pytest.raises(SystemExit, match="never restored"):
        run_script(*job)
    admin.members.return_value.proto.ancestors.add(cluster_id="old")
    assert run_script(*job) == []
    admin.status.side_effect = map(to_client_result, [SERVING_STATUS, SERVING_STATUS, WAITING_STATUS])
    # The command finishes the node that still waits, or refuses to change anything.
    assert run_script(*job)[:2] == ["quiesce", "restore"]


@pytest.mark.parametrize(
    ("error", "expectation"),
    [
        # The upgrade may be the remedy for the outage.
        (NO_ANSWER, contextlib.nullcontext()),
        (FileUnusable(file="policies.yaml", cause="UNKNOWN_DATABASE"), pytest.raises(SystemExit, match="2")),
    ],
)
@pytest.mark.usefixtures("admin")
def test_hook_fails_at_its_deadline_only_if_the_cluster_answers(
    error: QuiesceError, expectation: contextlib.AbstractContextManager[object]
) -> None:
    command, variables = process(POLICY_CHECK, *OTHER_OPTIONS)
    line = {"reason": error.reason, "exit_code": error.exit_code, "message": str(error), "fields": error.fields}
    with (
        mock.patch("subprocess.run", return_value=mock.Mock(returncode=1, stderr=json.dumps(line))) as run,
        mock.patch("time.monotonic", side_effect=[0, 60, 200]),
        expectation,
    ):
        run_script([*command[:2], os.devnull, *command[3:]], variables)
    assert run.call_count == 2


def test_new_coordinator_waits_only_for_older_nodes(admin: mock.Mock) -> None:
    old, current, newer = (NodeStatus(version=version) for version in ("0.2.0", quiesce.__version__, "0.100.0"))
    admin.status.side_effect = [old, current, current, NO_ANSWER, current, newer]
    objects = render_cached_chart()
    (container,) = get_pod_spec(objects, COORDINATORS)["initContainers"]
    run_script(*resolve_process(objects, container, {}))
    assert admin.status.call_count == 6
    admin.status.side_effect = [old, current, current] * 2
    with mock.patch("time.monotonic", side_effect=[0, 60, 3601]), pytest.raises(SystemExit, match="quiesce-0"):
        run_script(*resolve_process(objects, container, {}))


def test_coordinator_command_line_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    command, variables = process(COORDINATORS, *OTHER_OPTIONS)
    monkeypatch.setenv("QUIESCE_CERTIFICATES", variables["QUIESCE_CERTIFICATES"])
    assert command[:2] == ["quiesce", "coordinator"]
    config = parse_coordinator_config(parse_arguments(start_coordinator, command[2:], variables))
    assert (config.advertise, config.cluster) == ("10.0.0.9:7100", tuple(NODES.values()))
    assert config.repositories == {"default": "s3://near/bank", "offsite": "s3://far/bank"}


@pytest.mark.parametrize("owner", [NODE_SET, COORDINATORS])
def test_every_variable_is_one_that_a_daemon_reads(owner: tuple[str, str]) -> None:
    names = {name for name in process(owner, *OTHER_OPTIONS)[1] if name.startswith("QUIESCE")}
    assert names <= COMMON_VARIABLES | list_known_variables(start_node) | list_known_variables(start_coordinator)


@pytest.mark.parametrize(("owner", "command"), [(NODE_SET, start_node), (COORDINATORS, start_coordinator)])
def test_ports_and_probes_lead_to_the_daemon(owner: tuple[str, str], command: click.Command) -> None:
    container = get_container(render_cached_chart(), owner)
    _, variables = process(owner)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    prefix = command.context_settings["auto_envvar_prefix"]
    assert variables[f"{prefix}_LISTEN"] == f"0.0.0.0:{ports['clients']}"
    assert variables[f"{prefix}_METRICS"] == f"0.0.0.0:{ports['metrics']}"
    probes = [container[name]["httpGet"] for name in ("livenessProbe", "readinessProbe")]
    assert {probe["port"] for probe in probes} == {"metrics"}


def test_the_commands_of_the_guide_are_valid(project_root: Path) -> None:
    guide = (project_root / "docs" / "guide" / "kubernetes.md").read_text()
    commands = re.findall(r"^(?:kubectl exec (?:-it? )?\S+ -- )?quiesce (.*?)(?: < \S+)?$", guide, re.MULTILINE)
    assert len(commands) > 4
    for text in commands:
        words = shlex.split(text.replace("ID_OF_POD_", ""))
        command = cli
        while isinstance(command, click.Group) and words:
            command = command.get_command(click.Context(command), words.pop(0))
        parse_arguments(command, words, {})
