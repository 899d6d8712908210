"""The recovery of test_site_loss.py, with the commands, variables and mounts of the rendered Helm chart."""

import json
import shutil
import ssl
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import NotAuthenticated, ReadOnlyCluster, RepositoryKeyRequired
from quiesce_core.server.certificates import create_authority, issue_certificate
from tests.support.deployment.helm_site import HelmSite, Pod
from tests.support.deployment.kubernetes import RESTORE_JOB
from tests.support.e2e.production import NAME, POLICY, has_copy_window, open_empty_site, turn_on_in_production
from tests.support.e2e.site_data import probe, read_databases, write_and_back_up, write_person
from tests.support.e2e.web import wait_for_web

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[HelmSite]:
    with open_empty_site(tmp_path, HelmSite) as empty_site:
        assert isinstance(empty_site, HelmSite)
        empty_site.create("--heartbeat", f"{empty_site.alarm_receiver.url}/ping?tags=a,b")
        yield empty_site


def answers_probe(pod: Pod, probe_name: str) -> bool:
    try:
        return probe(pod.format_probe_url(probe_name)) == 200
    except OSError:
        return False


def wait_until_nodes_await_restore(site: HelmSite) -> None:
    for pod in site.node_pods:
        until(lambda: "waiting for a snapshot" in pod.daemon.tail(1), 30, f"{pod.name} waits")  # noqa: B023
        answers = [answers_probe(pod, name) for name in ("startupProbe", "livenessProbe", "readinessProbe")]
        assert answers == [True, True, False]


def get_job(site: HelmSite) -> Daemon:
    return site.pods[f"{RESTORE_JOB[1]}-0"].daemon


def run_job(site: HelmSite) -> str:
    """Run the Job, and return its last lines. The nodes must answer their liveness probes all the time."""
    job = get_job(site)
    job.start()

    def has_ended() -> bool:
        assert all(answers_probe(pod, "livenessProbe") for pod in site.node_pods)
        return not job.running

    until(has_ended, 60, "the Job ends")
    assert job.exit_code == 0, job.tail()
    return job.tail()


def recover_site(site: HelmSite, expected: dict[str, object], *options: str) -> None:
    """Lose the site. Recover it with `quiesce init`, `helm install`, and the command that resumes the policy."""
    site.lose_site()
    site.run("init", "--from-kit", str(site.kit), "--kubernetes", *options)
    site.deploy(NAME)
    wait_until_nodes_await_restore(site)
    assert "Restored log position" in run_job(site)
    for pod in site.node_pods:
        until(partial(answers_probe, pod, "readinessProbe"), 30, f"{pod.name} is ready")
    site.run("policies", "update", POLICY, "--resume")
    with site.connect_application() as client:
        assert read_databases(client) == expected


def check_recovered_cluster(site: HelmSite) -> None:
    """The application writes, the Job repeats, an upgrade restarts all pods, and the next snapshot restores."""
    with site.connect_application() as client:
        write_person(client, 200)
        written = read_databases(client)
    assert run_job(site).endswith("Nothing was changed.")
    site.upgrade()
    assert RESTORE_JOB not in site.objects
    with site.connect_application() as client:
        assert read_databases(client) == written
    site.alarm_receiver.heartbeats.clear()
    # Otherwise, a restore so soon after the first one would ask whether that was only a trial.
    site.run("snapshots", "hand-over", "--source-cluster", NAME, "--repository", "offsite", "--yes")
    expected = write_and_back_up(site, 201)
    until(lambda: site.alarm_receiver.heartbeats, 30, "the kit has brought the heartbeat back")
    assert all(daemon.running for daemon in site.daemons)
    recover_site(site, expected, "--repository", site.repository)


def test_lost_site_recovers_with_old_kit_after_key_rotation(site: HelmSite) -> None:
    write_and_back_up(site, 100)
    key_file = str(site.node_pods[0].root / "key" / "repository.key")
    old_kit = site.kit.read_bytes()
    for address in (site.repository, site.offsite):
        site.run("repository", "keys", "rotate", address, str(site.kit), "--yes", QUIESCE_KEY_FILE=key_file)
    site.kit.write_bytes(old_kit)
    recover_site(site, write_and_back_up(site, 101))
    check_recovered_cluster(site)


def test_lost_site_recovers_from_copy(site: HelmSite) -> None:
    expected = write_and_back_up(site, 100)
    site.s3.kill()
    site.repository = site.offsite.replace(f"/{NAME}?", "/new?")
    recover_site(site, expected, "--repository", site.repository)
    check_recovered_cluster(site)

    # The values of the recovery stay. A pod that loses its volume still joins the running cluster.
    pod = site.node_pods[2]
    pod.daemon.kill()
    shutil.rmtree(pod.root / "data" / "node-3")
    pod.daemon.start()
    until(partial(answers_probe, pod, "readinessProbe"), 30, "the new node is ready")


def test_empty_volumes_wait_for_restore_without_recovery_values(site: HelmSite) -> None:
    expected = write_and_back_up(site, 100)
    site.kill()
    for pod in site.node_pods:
        shutil.rmtree(pod.root)

    # Without the key, a node cannot know whether there are snapshots.
    site.create_pods(NAME, "--set", "keySecret=missing")
    site.node_pods[0].daemon.start()
    assert site.node_pods[0].daemon.wait_for_failure() is RepositoryKeyRequired

    site.deploy(NAME)
    wait_until_nodes_await_restore(site)
    site.run("restore", "latest")
    with site.connect_application() as client:
        assert read_databases(client) == expected


def test_chart_creates_a_standby(site: HelmSite) -> None:
    turn_on_in_production(site)
    until(lambda: has_copy_window(site.read_status()), 120, "the copy has changes", every_s=1)
    site.lose_site()
    site.run("init", "--from-kit", str(site.kit), "--kubernetes", "--standby")
    site.deploy(f"{NAME}-standby")
    wait_until_nodes_await_restore(site)
    run_job(site)
    site.wait_for_coordinator()
    with site.connect_application() as client:
        with pytest.raises(ReadOnlyCluster):
            write_person(client, 100)
        site.run("standby", "promote", "--force", "--yes")
        assert run_job(site).endswith("Nothing was changed.")
        write_person(client, 100)


def test_staging_gets_data_but_no_users(site: HelmSite) -> None:
    write_and_back_up(site, 100)
    site.lose_site()
    options = ("--from-kit", str(site.kit), "--staging", "--repository", site.s3.address("staging"))
    site.run("init", "staging", "--kubernetes", *options)
    site.create_pods("staging")
    # Kubernetes starts the Job together with the nodes.
    get_job(site).start()
    site.start_pods()
    assert get_job(site).wait(200) == 0, get_job(site).tail()
    site.wait_for_coordinator()
    assert "orders" in site.run("databases")
    assert site.run_json("users")["users"] == []
    shutil.copy(site.operator / "staging" / "certs" / "ca.crt", site.application_ca)
    with site.connect_application() as client, pytest.raises(NotAuthenticated):
        read_databases(client)


def test_web_server_has_only_the_rights_of_its_users(site: HelmSite, tmp_path: Path) -> None:
    snapshot_id = site.back_up()
    (tmp_path / "password").write_text("correct horse")
    site.run("users", "create", "ada", "--role", "admin", "--password-file", str(tmp_path / "password"))
    authority = create_authority(tmp_path / "https")
    issue_certificate(authority.parent, "web", tmp_path / "https" / "web", days=1)
    site.secrets["https"] = {file.name: file.read_text() for file in (tmp_path / "https" / "web").iterdir()}
    site.upgrade("--set", "web.enabled=true,web.tlsSecret=https")
    pod = site.pods["quiesce-web-0"]
    wait_for_web(pod.daemon)
    assert [file.name for file in (pod.root / "authority").iterdir()] == ["ca.crt"]

    context = ssl.create_default_context(cafile=authority)
    context.check_hostname = False
    https_handler = urllib.request.HTTPSHandler(context=context)
    cookie_handler = urllib.request.HTTPCookieProcessor()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https_handler, cookie_handler)

    def fetch(path: str, body: bytes | None = None, **headers: str) -> str:
        request = urllib.request.Request(pod.format_probe_url("readinessProbe") + path, body, headers)  # noqa: S310
        with opener.open(request, timeout=60) as response:
            return str(response.read().decode())

    assert "<html" in fetch("")
    with pytest.raises(OSError, match="401"):
        fetch("query/people/sql/select%20from%20Person", Host="quiesce-web:2480")
    fetch("status/session", json.dumps({"user": "ada", "password": "correct horse"}).encode())
    until(lambda: snapshot_id in fetch("status/backups"), 30, "the page has the snapshot")
