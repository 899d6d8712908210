"""What `latest` means if a repository has snapshots of several clusters with the same name."""

import itertools
import re

import click
import pytest

from quiesce.errors import SeveralClusters, UnknownSnapshot
from quiesce_cli.terminal.main import cli
from quiesce_core.snapshot.lineage import Lineage, find_latest_snapshot
from quiesce_core.snapshot.manifest import MAX_ANCESTORS, Manifest
from tests.support.repository.manifests import (
    FIRST_LINEAGE,
    LATER_INDEX,
    RESTORED_LINEAGE,
    build_manifest,
    build_old_manifest,
)


def latest(*manifests: Manifest, selector: str = "") -> str:
    [snapshot_id] = {
        find_latest_snapshot(order, selector, "r").snapshot_id for order in itertools.permutations(manifests)
    }
    return snapshot_id


def test_ancestors_belong_to_same_history() -> None:
    snapshots = (
        build_manifest(FIRST_LINEAGE, 10),
        build_manifest(FIRST_LINEAGE, 20),
        build_manifest(RESTORED_LINEAGE.derive_descendant("c3", LATER_INDEX), 2 * LATER_INDEX),
    )
    assert latest(*snapshots) == latest(*snapshots, selector="shop") == f"c3-{2 * LATER_INDEX}"
    assert latest(*snapshots, selector="a") == "a1-20"
    assert (
        latest(build_manifest(FIRST_LINEAGE, 20), build_manifest(RESTORED_LINEAGE, LATER_INDEX, complete=False))
        == "a1-20"
    )
    with pytest.raises(UnknownSnapshot):
        latest(*snapshots, selector="bank")


@pytest.mark.parametrize(
    "snapshots",
    [
        pytest.param([build_manifest(FIRST_LINEAGE, 60), build_manifest(Lineage("b2", "shop"), 5)], id="reinstalled"),
        pytest.param([build_old_manifest(60), build_manifest(FIRST_LINEAGE, 5)], id="reinstalled after version 0.2.0"),
        pytest.param(
            [build_manifest(FIRST_LINEAGE, 30), build_manifest(RESTORED_LINEAGE, LATER_INDEX)],
            id="the ancestor has continued",
        ),
        pytest.param(
            [
                build_manifest(RESTORED_LINEAGE, LATER_INDEX),
                build_manifest(FIRST_LINEAGE.derive_descendant("c3", 20), LATER_INDEX),
            ],
            id="siblings",
        ),
    ],
)
@pytest.mark.parametrize("selector", ["", "shop"])
def test_ambiguous_latest_is_refused_and_suggested_choices_work(snapshots: list[Manifest], selector: str) -> None:
    with pytest.raises(SeveralClusters) as caught:
        latest(*snapshots, selector=selector)
    choices = re.findall(r'source_cluster="(\S+)"', caught.value.message())
    assert {latest(*snapshots, selector=choice) for choice in choices} == {m.snapshot_id for m in snapshots}


def test_reused_legacy_cluster_id_is_detected() -> None:
    assert latest(build_old_manifest(5, time_ms=100), build_old_manifest(60, time_ms=200)) == "shop-60"
    with pytest.raises(SeveralClusters, match="snapshot shop-5 "):
        latest(build_old_manifest(60, time_ms=100), build_old_manifest(5, time_ms=200), selector="shop")


def test_an_abandoned_snapshot_is_never_the_latest() -> None:
    snapshots = build_manifest(FIRST_LINEAGE, 60), build_manifest(FIRST_LINEAGE, 20, abandoned_snapshots=["a1-60"])
    with pytest.raises(SeveralClusters, match=r'source_cluster="a1".* snapshot a1-60'):
        latest(*snapshots)
    assert latest(*snapshots, selector="a1") == "a1-20"


def test_the_number_of_ancestors_is_bounded() -> None:
    lineage = FIRST_LINEAGE
    for number in range(MAX_ANCESTORS + 1):
        lineage = lineage.derive_descendant(str(number), number)
    assert [ancestor.cluster_id for ancestor in lineage.ancestors] == [str(n) for n in reversed(range(MAX_ANCESTORS))]


def test_every_command_that_accepts_latest_has_the_option_that_its_error_names() -> None:
    def walk(command: click.Command) -> list[click.Command]:
        if not isinstance(command, click.Group):
            return [command]
        context = click.Context(command)
        return [leaf for name in command.list_commands(context) for leaf in walk(command.get_command(context, name))]

    def accepts_latest(command: click.Command) -> bool:
        return any("`latest`" in (getattr(part, "help", "") or "") for part in (command, *command.params))

    # For jobs, `latest` is the newest job of the coordinator's own cluster.
    job_commands = walk(cli.get_command(click.Context(cli), "jobs"))
    commands = [command for command in walk(cli) if accepts_latest(command) and command not in job_commands]
    assert {"export", "copy", "restore", "check", "drill"} <= {command.name for command in commands}
    assert [c.name for c in commands if not any("--source-cluster" in param.opts for param in c.params)] == []
