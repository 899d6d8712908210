"""The commands of docs/guide/kubernetes.md on real kubelets, while an application with a token writes.

Each test begins and ends with three healthy nodes, so each one can run alone.
"""

import contextlib
import json
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from quiesce.errors import ExitCode
from tests.compat.kubernetes.box import Box, CommandFailed, read_commands

pytestmark = pytest.mark.timeout(1800, func_only=True)

# lab/kubernetes.sh runs the image registry and MinIO at this IP address.
REGISTRY = "10.77.0.1:5000"
S3_ENDPOINT = "endpoint=http://10.77.0.1:9000"
QUIESCE = "kubectl exec deployment/quiesce-coordinator -- quiesce"
UPGRADE = "helm upgrade quiesce deploy/helm/quiesce --reset-then-reuse-values"
INSTALLATION = "From nothing to a backup"
WRITER_MACHINE = "machine-1"
# The recovery point objective: a disaster must lose less than 5 s of writes.
RPO_NS = 5 * 10**9
# Patterns for the placeholders of the guide.
LAB_VALUES = {
    r"REGISTRY/quiesce:[\d.]+": f"{REGISTRY}/quiesce:lab",
    "REGISTRY": REGISTRY,
    r"webhook\.url": "https://chat.example.com/hooks/your-secret",
    r"heartbeat\.url": "https://hc-ping.com/your-uuid",
    "s3://backups/shop": f"'s3://backups/shop?{S3_ENDPOINT}'",
    "profile=offsite": f"profile=offsite&{S3_ENDPOINT}",
    "AWS_ACCESS_KEY_ID=…": "AWS_ACCESS_KEY_ID=lab",
    "AWS_SECRET_ACCESS_KEY=…": "AWS_SECRET_ACCESS_KEY=$(cat password)",
    "/media/safe": "safe",
    # The webhook of the guide is unreachable.
    "quiesce status": f"quiesce status || [ $? = {ExitCode.ATTENTION:d} ]",
}


def follow_guide(box: Box, heading: str, block: int = 0, replacements: dict[str, str] | None = None) -> None:
    script = read_commands("kubernetes.md", heading)[block]
    for pattern, value in (LAB_VALUES | (replacements or {})).items():
        script = re.sub(pattern, value, script)
    box.run(script)


def prepare_namespace(box: Box) -> None:
    box.run(f"podman login --tls-verify=false --authfile registry.json -u lab --password-stdin {REGISTRY} < password")
    follow_guide(box, INSTALLATION, 1)
    box.run("kubectl label namespace quiesce pod-security.kubernetes.io/enforce=restricted")


def copy_registry_secret(box: Box, namespace: str) -> None:
    box.run(f"""
        kubectl create namespace {namespace}
        kubectl get secret registry -o json | jq '.metadata |= {{name}}' | kubectl -n {namespace} create -f -
    """)
    box.wait_for(f"kubectl -n {namespace} get serviceaccount default")


def start_application(box: Box) -> None:
    copy_registry_secret(box, "app")
    box.run(f"""
        {QUIESCE} console -c "CREATE DATABASE shop; CREATE CLASS Item"
        {QUIESCE} users create web --role writer --database shop --no-password
        kubectl -n app create secret generic app --from-file shop/certs/ca.crt --from-file /lab/writer.py \\
            --from-literal token="$({QUIESCE} users tokens create web)"
        kubectl -n app apply -f /lab/writer.yaml
    """)


@pytest.fixture
def box(cluster_box: Box) -> Iterator[Box]:
    """Five machines with the release and the application, which are installed if they are missing."""
    box = cluster_box
    box.run("/lab/kubernetes.sh 5")
    if not box.succeeds("kubectl -n app get pod writer"):
        # Only the fifth node shares the machine of the writer, so that the machine of any leader can fail.
        box.run(f"kubectl taint node {WRITER_MACHINE} writer:PreferNoSchedule")
        box.run("ln -s /project/deploy .; cp /lab/values.yaml my-values.yaml")
        follow_guide(box, INSTALLATION, 0)
        box.run("mkdir safe; mv shop/recovery-kit.toml safe/")
        prepare_namespace(box)
        follow_guide(box, INSTALLATION, 2)
        box.wait_for(f"{QUIESCE} policies show nightly")
        start_application(box)
    wait_until_healthy(box)
    yield box
    box.succeeds("kubectl get events | tail; kubectl get pods --output wide")


def wait_until_healthy(box: Box, voters: int = 3) -> None:
    """Wait for the voters, for the rollouts, and for a new acknowledged write."""
    box.wait_for(f"{QUIESCE} nodes | grep -cE '(leader|follower) +serving' | grep -x {voters}")
    box.run("kubectl rollout status statefulset quiesce; kubectl rollout status deployment quiesce-coordinator")
    box.wait_for(f"kubectl -n app logs writer --tail 5 | awk '$2 > {time.time_ns()}' | grep ^ok")


def read_stored_times(box: Box) -> set[int]:
    times = box.run("kubectl -n app exec writer -- python3 /app/writer.py read").split()
    assert len(times) == len(set(times)), "a write was applied twice"
    return set(map(int, times))


@contextlib.contextmanager
def check_writes(box: Box, *, is_disaster: bool = False) -> Iterator[None]:
    """Check that no write fails or is lost. In a disaster, writes may fail, and those within the RPO may be lost."""
    started_ns = time.time_ns()
    expected_times = read_stored_times(box)
    yield
    wait_until_healthy(box)
    lines = re.findall(r"(?m)^(\w+) (\d+)$", box.run("kubectl -n app logs writer"))
    outcomes = {int(sent_ns): outcome for outcome, sent_ns in lines if int(sent_ns) >= started_ns}
    expected_times |= {sent_ns for sent_ns, outcome in outcomes.items() if outcome == "ok"}
    lost_times = expected_times - read_stored_times(box)
    lost_ns = max(lost_times, default=0) - min(lost_times, default=0)
    pause_ns = max(later - earlier for earlier, later in pairwise([started_ns, *outcomes]))
    print(f"Writes: {dict(Counter(outcomes.values()))}; the slowest took at most {pause_ns / 1e9:.1f} s.", end=" ")
    print(f"Lost: {len(lost_times)} of {len(expected_times)}, sent within {lost_ns / 1e9:.1f} s.")
    if is_disaster:
        assert lost_ns < RPO_NS
    else:
        assert (lost_times, set(outcomes.values())) == (set(), {"ok"})


def list_machines(box: Box, app: str) -> dict[str, str]:
    """Return the machine of each pod."""
    pods = json.loads(box.run(f"kubectl get pods --selector app={app} --output json"))["items"]
    return {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in pods}


def find_leader(box: Box, app: str) -> str:
    """Return the pod of the leading node or coordinator."""
    if app == "quiesce-node":
        return box.run(f"{QUIESCE} nodes | grep -w leader | grep -o 'quiesce-[0-9]'").strip()
    status = json.loads(box.run(f"{QUIESCE} status --output json || [ $? = {ExitCode.ATTENTION:d} ]"))
    [host] = [coordinator["address"].split(":")[0] for coordinator in status["coordinators"] if coordinator["leads"]]
    return box.run(f"kubectl get pods --field-selector status.podIP={host} --output name").strip().removeprefix("pod/")


def cut_power(box: Box, app: str) -> tuple[str, str]:
    """Cut the power of the machine with the leader of `app`. Return the pod and the machine."""
    pod = find_leader(box, app)
    machine = list_machines(box, app)[pod]
    assert machine != WRITER_MACHINE
    box.run(f"/lab/kubernetes.sh cut {machine.removeprefix('machine-')}")
    return pod, machine


def destroy_volumes(box: Box, *pods: str) -> None:
    # An orderly stop would replicate and archive the last writes.
    box.run(f"""
        kill -STOP $(grep -lszxE 'HOSTNAME=({"|".join(pods)})' /proc/[0-9]*/environ | cut -d/ -f3)
        kubectl delete pvc data-{{{",".join(pods)}}} --wait=false
        kubectl delete pod {" ".join(pods)} --now
    """)


def back_up(box: Box) -> None:
    # The policy may be taking its first snapshot.
    box.wait_for(f"{QUIESCE} backup --policy nightly")


def wait_for_archived_writes(box: Box) -> None:
    """Write for longer than the RPO after a snapshot, so that a restore without the archive would lose too much."""
    back_up(box)
    box.wait_for(f"kubectl -n app logs writer --tail 5 | awk '$2 > {time.time_ns() + 4 * RPO_NS}' | grep ^ok")


def test_installation_backs_up_and_needs_the_registry_password(box: Box) -> None:
    assert box.run(f"curl --silent --output /dev/null --write-out '%{{http_code}}' {REGISTRY}/v2/") == "401"
    assert len(set(list_machines(box, "quiesce-node").values())) == 3
    # The values alone lead to a snapshot and to its copy.
    box.wait_for(f"{QUIESCE} snapshots --repository offsite --output wide | grep nightly")
    with check_writes(box):
        back_up(box)
        box.run(f"{QUIESCE} drill")
    box.run("kubectl rollout status deployment quiesce-web")


def test_upgrade_and_rollback_apply_the_policies(box: Box) -> None:
    revision = json.loads(box.run("helm status quiesce --output json"))["version"]
    [nightly] = json.loads(box.run("helm get values quiesce --output json"))["policies"]

    def upgrade(**settings: object) -> None:
        box.run(f"{UPGRADE} --set-json {shlex.quote(f'policies={json.dumps([nightly | settings])}')}")

    def read_spec() -> Any:
        return json.loads(box.run(f"{QUIESCE} policies show nightly --output json"))["spec"]

    upgrade(schedule={"cron": "45 3 * * *"})
    assert read_spec()["schedule"]["cron"] == "45 3 * * *"
    with pytest.raises(CommandFailed, match="requires confirmation"):
        upgrade(retention={"daily": 7})
    assert read_spec()["retention"]["daily"] == 14
    follow_guide(box, "If the policies are refused")
    upgrade(retention={"daily": 7})
    assert read_spec()["retention"]["daily"] == 7
    box.run(f"helm rollback quiesce {revision}")
    assert (read_spec()["schedule"]["cron"], read_spec()["retention"]["daily"]) == ("30 2 * * *", 14)


def test_rolling_restart_fails_no_write(box: Box) -> None:
    tag = f"at-{time.time():.0f}"
    box.run(f"podman push --quiet --tls-verify=false --creds lab:$(cat password) quiesce {REGISTRY}/quiesce:{tag}")
    with check_writes(box):
        follow_guide(box, "Upgrade", replacements={"NEW": tag})


def test_upgrade_refuses_changes_to_immutable_values(box: Box) -> None:
    with pytest.raises(CommandFailed, match="is named `shop`"):
        box.run(f"{UPGRADE} --set clusterName=other")
    # Any size other than the installed one would do.
    with pytest.raises(CommandFailed, match="--cascade=orphan"):
        box.run(f"{UPGRADE} --set storage=70Gi")
    # After the loss of the site, the release has these values.
    box.run(f"{UPGRADE} --set bootstrap.recovery.at=")
    with pytest.raises(CommandFailed, match="only `helm install` restores"):
        box.run(f"{UPGRADE} --set bootstrap.recovery.at=end")
    with check_writes(box):
        box.run(f"kubectl delete statefulset quiesce --cascade=orphan; {UPGRADE}")


def test_accidental_scale_down_is_refused(box: Box) -> None:
    small_revision = json.loads(box.run("helm status quiesce --output json"))["version"]
    with check_writes(box):
        follow_guide(box, "From 3 to 5 nodes")
        wait_until_healthy(box, 5)
        list_pod_ids = "kubectl get pods --selector app=quiesce-node --output jsonpath={.items[*].metadata.uid}"
        pod_ids = box.run(list_pod_ids)
        for mistake in (f"{UPGRADE} --set replicas=3", f"helm rollback quiesce {small_revision}"):
            with pytest.raises(CommandFailed, match="would stop members"):
                box.run(mistake)
            assert "would stop members" in box.run("kubectl logs --selector app=quiesce-check-members --tail=-1")
            assert len(list_machines(box, "quiesce-node")) == 5
        # The revision after `small_revision` is the one that scaled up to five nodes.
        follow_guide(box, "If Helm refuses", replacements={"REVISION": str(small_revision + 1)})
        wait_until_healthy(box, 5)
        assert box.run(list_pod_ids) == pod_ids
        nodes = re.findall(r"(?m)^(\d+) +quiesce-(\d)\.", box.run(f"{QUIESCE} nodes"))
        follow_guide(box, "From 3 to 5 nodes", 1, {f"ID_OF_POD_{ordinal}": node_id for node_id, ordinal in nodes})


@pytest.mark.parametrize("app", ["quiesce-node", "quiesce-coordinator"])
def test_power_cut_fails_no_write_and_no_command(box: Box, app: str) -> None:
    with check_writes(box):
        _, dead_machine = cut_power(box, app)
        pod = next(pod for pod, machine in list_machines(box, "quiesce-node").items() if machine != dead_machine)
        # Kubernetes has not noticed the loss yet, so its Services still lead to the dead pods.
        for _ in range(3):
            box.run(f"kubectl exec {pod} -- quiesce policies")
            box.run(f"kubectl exec {pod} -- quiesce backup --policy nightly")
        box.run("/lab/kubernetes.sh 5")


def test_disruption_budget_keeps_a_coordinator(box: Box) -> None:
    machines = " ".join(set(list_machines(box, "quiesce-coordinator").values()))
    drain = f"kubectl drain {machines} --pod-selector app=quiesce-coordinator --delete-emptydir-data"
    # No replacement can start, so the second eviction must wait.
    box.run("kubectl cordon machine-{1..5}")
    try:
        with pytest.raises(CommandFailed, match="disruption budget"):
            box.run(f"{drain} --timeout 10s")
        box.run("kubectl exec quiesce-0 -- quiesce policies")
    finally:
        box.run("kubectl uncordon machine-{5..1}")


def test_lost_volume_is_replaced(box: Box) -> None:
    with check_writes(box):
        follow_guide(box, "A volume is lost")


def test_lost_machine_is_replaced(box: Box) -> None:
    with check_writes(box):
        pod, machine = cut_power(box, "quiesce-node")
        follow_guide(box, "A machine is lost", replacements={"quiesce-2": pod, "MACHINE": machine})


def test_lost_majority_is_salvaged(box: Box) -> None:
    # Keep a follower: it is the harder case, because the leader has every acknowledged write.
    leader = find_leader(box, "quiesce-node")
    survivor, follower = sorted(list_machines(box, "quiesce-node").keys() - {leader})
    with check_writes(box, is_disaster=True):
        destroy_volumes(box, leader, follower)
        box.wait_for(f"kubectl logs {leader} | grep the-volumes-of-a-majority-are-lost")
        pods = {"quiesce-0": survivor, "quiesce-1 quiesce-2": f"{leader} {follower}"}
        follow_guide(box, "The volumes of a majority are lost", replacements=pods)
    back_up(box)


def test_lost_volumes_are_restored(box: Box) -> None:
    wait_for_archived_writes(box)
    with check_writes(box, is_disaster=True):
        destroy_volumes(box, *list_machines(box, "quiesce-node"))
        box.wait_for("kubectl wait pod/quiesce-{0,1,2} --for jsonpath={.status.containerStatuses[0].started}=true")
        follow_guide(box, "All volumes are lost")
    back_up(box)


def test_lost_site_recovers_with_its_values(box: Box) -> None:
    box.run(f"{UPGRADE} --set web.podLabels.changed=later")
    follow_guide(box, "Keep the values in the recovery kit")
    wait_for_archived_writes(box)
    with check_writes(box, is_disaster=True):
        # An orderly stop could archive the last writes. The box sees only its own processes.
        box.run("pkill -STOP --full 'bin/quiesce (node|coordinator) '")
        box.run("kubectl delete namespace quiesce --wait=false; kubectl delete pods --all --now")
        box.run("kubectl delete namespace quiesce --ignore-not-found")
        box.run("rm -rf shop my-values.yaml .config/quiesce")
        prepare_namespace(box)
        with_early_upgrade = f"({UPGRADE} 2>&1 || true) | grep 'The restore has not finished'\nkubectl wait"
        follow_guide(box, "The site is lost", replacements={"kubectl wait": with_early_upgrade})
    box.run("mv shop/recovery-kit.toml safe/; kubectl wait --for condition=Ready pod --selector changed=later")
    box.run(UPGRADE)
    assert "quiesce-restore" not in box.run("kubectl get jobs")
    back_up(box)


def test_single_machine_is_enough_for_a_trial(box: Box) -> None:
    copy_registry_secret(box, "trial")
    try:
        box.run(f"""
            kubectl -n trial create secret generic quiesce-profiles --from-file credentials
            kubectl -n trial apply --server-side -f shop/secrets.yaml
            helm -n trial install quiesce deploy/helm/quiesce -f shop/values.yaml --set image={REGISTRY}/quiesce:lab \\
                --set clusterName=trial,bootstrap.recovery.at=,singleMachine=true --set-json 'policies=[]' \\
                --set-json 'nodeSelector={{"kubernetes.io/hostname": "machine-5"}}' --wait --timeout 10m
        """)
    finally:
        box.run("kubectl delete namespace trial")
