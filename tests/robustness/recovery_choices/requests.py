"""Draws requests for data, sends them through the Python client, and compares the answers with the model."""

import contextlib
from datetime import UTC, datetime
from typing import Any, NamedTuple

from quiesce import errors
from quiesce.records.changes import ChangePosition
from quiesce.v1.recovery_target_pb2 import DataOrigin, RecoveryTarget
from quiesce_core.repository import RecoveryPoint, open_repository
from tests.robustness.recovery_choices import model
from tests.robustness.recovery_choices.facts import Cluster, Records, Snapshot
from tests.robustness.recovery_choices.model import Command, Request, Target
from tests.robustness.recovery_choices.world import (
    CLASS,
    DATABASE,
    REPOSITORIES,
    STEP_MS,
    World,
    decode_records,
)
from tests.support.cluster.sites import Site, cut_off_repository

# The errors with which the product refuses to choose. The suite must see each of them.
REFUSALS = (
    errors.AmbiguousLabel,
    errors.LaterChangesExist,
    errors.LatestLosesWrites,
    errors.OutsideRecoveryWindow,
    errors.RepositoryChoiceRequired,
    errors.SeveralClusters,
    errors.UnknownSnapshot,
)
_RARE_REFUSALS = (errors.RepositoryUnreachable, errors.UnknownPolicy, errors.UnknownTarget)
# The product has chosen a point, but the class cannot be recovered from it.
_CLASS_ERRORS = (errors.NotInSnapshot, errors.PartOfOtherDatabase)
_RECOVERY_OPTIONS: dict[Command, dict[str, Any]] = {
    Command.RECOVER_AS: {"target_database": "copy"},
    Command.REPLACE: {"replace": True},
    Command.SKIP: {"classes": [CLASS], "on_conflict": "skip"},
    Command.OVERWRITE: {"classes": [CLASS], "on_conflict": "overwrite"},
}
_ONLINE_COMMANDS = (*_RECOVERY_OPTIONS, Command.READ, Command.READ, Command.PIN)
_TARGET_WEIGHTS = {Target.LATEST: 2, Target.TIME: 2, Target.POINT: 2, Target.ID: 0.5, Target.SHORT_ID: 0.5}


class Answer(NamedTuple):
    """What a result says about its data, and the data. A pin has neither: `origin` is then only its snapshot's id."""

    origin: DataOrigin
    records: Records = None
    newer_repository: str = ""


def draw_request(world: World, asker: Cluster | None, preferred: Target | None = None) -> Request:
    """Return a request to a running cluster, or for a restore if there is no `asker`."""
    random = world.random
    facts = world.facts
    snapshots = list(facts.snapshots.values())
    values: dict[Target, list[Any]] = {
        Target.LATEST: [None],
        Target.END: [None],
        Target.TIME: [state.time_ms + STEP_MS // 2 for cluster in facts.clusters for state in cluster.states],
        Target.BEFORE: list(facts.statements),
        Target.LABEL: [snapshot.label for snapshot in snapshots if snapshot.label],
        Target.POINT: list(facts.restore_points),
        Target.ID: list(facts.snapshots),
        Target.SHORT_ID: list(facts.snapshots),
    }
    command = random.choice(_ONLINE_COMMANDS) if asker else Command.RESTORE
    if command is Command.PIN:
        values = {target: values[target] for target in (Target.LATEST, Target.LABEL, Target.SHORT_ID)}
    targets = [target for target in values if values[target]]
    targets = [preferred] if preferred in targets else targets
    [target] = random.choices(targets, [_TARGET_WEIGHTS.get(target, 1) for target in targets])
    options: dict[str, Any] = {}
    if random.random() < 0.25:
        options["repository"] = random.choice(REPOSITORIES)
    elif command is Command.RESTORE and random.random() < 0.05:
        options["unreachable"] = random.choice(REPOSITORIES)
    policies = [snapshot.policy for snapshot in snapshots if snapshot.policy]
    if policies and command not in (Command.READ, Command.PIN) and random.random() < 0.2:
        options["policy"] = random.choice(policies)
    if len(facts.clusters) > 1 and command is not Command.PIN and random.random() < 0.2:
        options["source"] = random.choice(facts.clusters)
    return Request(command, target, random.choice(values[target]), asker, **options)


def build_arguments(request: Request) -> dict[str, Any]:
    """Return the arguments of the client's methods that select the data."""
    arguments: dict[str, Any] = {"snapshot_id": "latest", "repository": request.repository}
    match request.target:
        case Target.END:
            arguments["at"] = "end"
        case Target.TIME:
            arguments["at"] = datetime.fromtimestamp(request.value / 1000, UTC)
        case Target.BEFORE:
            arguments["at"] = RecoveryTarget(before_statement=request.value)
        case Target.LABEL | Target.POINT | Target.ID:
            arguments["snapshot_id"] = request.value
        case Target.SHORT_ID:
            arguments["snapshot_id"] = request.value.rpartition("-")[2]
    if request.policy:
        arguments["policy"] = request.policy
    if request.source:
        arguments["source_cluster"] = f"id:{request.source.id}"
    return arguments


async def ask(world: World, site: Site, request: Request) -> Answer | None:
    """Return the answer to a request, or None if it is refused. Raises AssertionError if the model disagrees."""
    while True:
        try:
            return await _ask_once(world, site, request)
        except AssertionError:
            # An archiver may have written a file since the model last saw the repositories.
            if not world.observe():
                raise


async def _ask_once(world: World, site: Site, request: Request) -> Answer | None:
    meaning = model.interpret(world.facts, request)
    try:
        with cut_off_repository(world.addresses.get(request.unreachable, "")):
            answer = await _send(world, site, request)
    except (*REFUSALS, *_RARE_REFUSALS, *_CLASS_ERRORS) as refusal:
        if meaning.is_clear and not isinstance(refusal, _CLASS_ERRORS):
            raise AssertionError(f"{request} means {meaning.answers}, but is refused: {refusal}") from None
        world.events[refusal.name] += 1
        if isinstance(refusal, errors.AmbiguousLabel):
            holders = world.facts.list_holders(request.value)
            world.events["label of a deleted snapshot"] += sum(map(world.facts.is_present, holders)) == 1
        return None
    except errors.QuiesceError as error:
        error.add_note(str(request))
        raise

    origin = answer.origin
    failure = f"{request} means {meaning.answers or 'nothing certain'}, but gets {answer}"
    snapshot = world.facts.snapshots.get(origin.snapshot_id)
    assert snapshot is not None, failure
    if request.command is Command.PIN:
        assert snapshot in meaning.answers, failure
    else:
        state = snapshot.cluster.get_state(origin.position.index or snapshot.index)
        is_snapshot = request.target not in (Target.END, Target.TIME, Target.BEFORE, Target.POINT)
        expected = [one.state if isinstance(one, Snapshot) else one for one in meaning.answers]
        assert not is_snapshot or snapshot in meaning.answers, failure
        assert answer.records == state.records, failure
        assert answer.records in [one.records for one in expected], failure
        _check_origin(world, request, answer, snapshot)
    if meaning.is_clear:
        world.events.update(list_answer_kinds(request))
    return answer


def list_answer_kinds(request: Request) -> list[str]:
    """Return the names under which the answer to an unambiguous request is counted."""
    options = [name for name in ("repository", "policy", "source") if getattr(request, name)]
    group = request.command if request.command not in _RECOVERY_OPTIONS else "recover"
    return [*(f"{group} by {way}" for way in (request.target, *options)), f"answered {request.command}"]


def _check_origin(world: World, request: Request, answer: Answer, snapshot: Snapshot) -> None:
    origin = answer.origin
    cluster = snapshot.cluster
    failure = f"{request} gets a wrong description: {answer}"
    assert request.repository in ("", origin.repository), failure
    assert origin.cluster_id == cluster.id, failure
    # At the time of a write, the states before and after it are both right.
    assert answer.records in [cluster.get_state_at(origin.time_ms + shift_ms).records for shift_ms in (-50, 50)], (
        failure
    )
    if request.command is Command.RESTORE and request.repository and request.target is Target.END:
        lags = model.lags_behind(world.facts, request.repository, cluster)
        assert answer.newer_repository or not lags, f"{request} does not say that its repository lags"
        world.events["lagging copy"] += lags
    if request.asker and not request.repository and request.target is Target.END:
        assert not model.lags_behind(world.facts, origin.repository, cluster), f"{request} leaves out newer data"


async def _send(world: World, site: Site, request: Request) -> Answer:
    coordinator = site.coordinator
    arguments = build_arguments(request)
    match request.command:
        case Command.RESTORE:
            plan = (await coordinator.snapshots.plan_restore(members=site.members, **arguments)).proto
            return Answer(plan.origin, _read_origin(world, plan.origin), plan.newer_repository)
        case Command.READ:
            opened = await coordinator.snapshot_records.open(database=DATABASE, **arguments)
            class_names = [class_.name for class_ in opened.definition.classes]
            rows = [row async for row in opened.query(f"SELECT FROM {CLASS}")] if CLASS in class_names else None
            return Answer(opened.origin.proto, None if rows is None else {row["name"]: row["value"] for row in rows})
        case Command.PIN:
            snapshot_id = await coordinator.snapshots.pin(reason="a test", **arguments)
            world.note_pin(snapshot_id)
            return Answer(DataOrigin(snapshot_id=snapshot_id))
        case _:
            options = _RECOVERY_OPTIONS[request.command]
            job = await coordinator.recoveries.run(database=DATABASE, dry_run=True, **arguments, **options)
            origin = (await job.wait()).proto.recovery.origin
            return Answer(origin, _read_origin(world, origin))


def _read_origin(world: World, origin: DataOrigin) -> Records:
    """Return the records that a plan or a dry run would load."""
    repository = open_repository(world.addresses[origin.repository])
    until = ChangePosition.from_message(origin.position) if origin.HasField("position") else None
    with contextlib.closing(
        RecoveryPoint(repository, repository.read_manifest(origin.snapshot_id), until=until)
    ) as point:
        database = point.open_database(DATABASE)
        records = [record for page in database.read_pages(database.list_pages()) for record in page]
        return decode_records((class_.name for class_ in database.definition.classes), records)
