"""The operations of the clients: registers, transfers between accounts, unique names, leases and checkpoints."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.records.changes import ChangePosition
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.records_pb2 import Operation, RecordId, WriteRequest
from quiesce_node.store import StoreView
from tests.robustness.simulation import schema
from tests.robustness.simulation.clients import SimulatedClient
from tests.robustness.simulation.history import Rid
from tests.robustness.simulation.operators import initial_members
from tests.robustness.simulation.schema import BALANCE, DATABASE
from tests.robustness.simulation.violation import require
from tests.support.nodes.changes import set_change_log, trim
from tests.support.nodes.entries import scan_cluster, sort_index

if TYPE_CHECKING:
    from tests.robustness.simulation.simulator import Simulator

_EVER = 1 << 62
_COLOURS = ("red", "blue")
# The share of the operations that turn the change log on or off, or trim it.
_CHANGE_LOG_SHARE = 0.04


class Workload:
    """Creates the database, and then starts the clients."""

    def __init__(self, world: Simulator) -> None:
        self._world = world
        self._plan = world.plan
        self._rng = random.Random(f"{world.plan.seed} workload")
        self._change_log_rng = random.Random(f"{world.plan.seed} change log")
        self.registers: list[Rid] = []
        self.accounts: list[Rid] = []
        # From this log index on, all accounts exist. A stale read may see an earlier state.
        self._ready_index = 0
        self.ready = False
        self.over = False
        self._written = 0
        # By record: the latest version and fields that were returned to a client.
        self._known: dict[Rid, tuple[int, dict[str, object]]] = {}
        # The epochs of the latest maintenance lease and backup lease.
        self._maintenance_epoch = 0
        self._backup_epoch = 0
        # The steps of a sorted index that are not known to be applied.
        self._build_steps: list[Command] = []
        self._kinds = [kind for kind, weight in world.plan.weights.items() for _ in range(weight)]
        self.clients = [
            SimulatedClient(
                f"client {number}", world, random.Random(f"{world.plan.seed} client {number}"), self._plan.patience_us
            )
            for number in range(world.plan.clients)
        ]

    # --- setup

    def begin(self) -> None:
        """Write the initial membership, and create the database. The clients start afterwards."""
        command = Command(adopt_membership=initial_members(self._world.initial_members))
        self.clients[0].request(command, self._adopted, again=True)

    def _adopted(self, outcome: Outcome | None) -> None:
        if outcome is None:
            self.begin()
            return
        self._make_database()

    def _make_database(self) -> None:
        command = Command(create_database=db.CreateDatabaseRequest(name=DATABASE))
        self.clients[0].request(command, self._made_database, again=True)

    def _made_database(self, outcome: Outcome | None) -> None:
        if outcome is None:
            self._make_database()
            return
        request = db.AlterSchemaRequest(database=DATABASE, changes=schema.changes())
        self.clients[0].request(Command(alter_schema=request), self._made_schema, again=True)

    def _made_schema(self, outcome: Outcome | None) -> None:
        if outcome is None:
            self._made_database(Outcome())
            return
        self._make_records()

    def _make_records(self) -> None:
        # A write without an outcome may have been applied. So look for the records first.
        self.clients[0].read(self._make_next_record, self._make_records, stale=False)

    def _make_next_record(self, view: StoreView) -> None:
        """Create one missing record, because a write with several operations may be above a small budget."""
        clusters = schema.Clusters.of(view.get_database(DATABASE))
        rids: list[Rid] = []
        for cluster, count, operation in (
            (clusters.register, self._plan.registers, schema.create("Register", value=0, pad=self._pad())),
            (clusters.account, self._plan.accounts, schema.create("Account", balance=BALANCE, note=0)),
        ):
            # An earlier attempt that timed out may have been applied, too. Ignore its additional records.
            records = list(itertools.islice(itertools.chain(*scan_cluster(view, DATABASE, cluster)), count))
            if len(records) < count:
                self.clients[0].write(_write([operation]), lambda _: self._make_records())
                return
            rids += [(record.cluster, record.position) for record in records]
        self._ready_index = view.index
        self._have(rids)

    def _have(self, rids: list[Rid]) -> None:
        self.registers, self.accounts = rids[: self._plan.registers], rids[self._plan.registers :]
        self.ready = True
        states = ((rid, self._world.applied.truth.at(rid, _EVER)) for rid in self.registers)
        self._world.judge.found({rid: state for rid, state in states if state is not None})
        self._world.ready()
        for client in self.clients:
            for _ in range(self._plan.pipeline):
                self._next(client)

    # --- the loop of each client

    def _next(self, client: SimulatedClient) -> None:
        if not self.over:
            think = self._rng.randint(0, 2 * self._plan.think_us)
            self._world.scheduler.after(think, lambda: self._one(client))

    def _one(self, client: SimulatedClient) -> None:
        if self.over:
            return
        if self._change_log_rng.random() < _CHANGE_LOG_SHARE:
            client.read(lambda view: self._maintain_change_log(client, view), lambda: self._next(client), stale=True)
            return
        kind = self._rng.choice(self._kinds)
        does: dict[str, Callable[[SimulatedClient], None]] = {
            "update": lambda one: self._update(one, expects=False),
            "compare": lambda one: self._update(one, expects=True),
            "transfer": self._transfer,
            "create": self._create,
            "delete": self._delete,
            "swap": self._swap,
            "read": lambda one: self._read(one, stale=False),
            "stale": lambda one: self._read(one, stale=True),
            "lookup": self._lookup,
            "bare": self._bare,
            "lease": self._lease,
            "index": self._index,
        }
        does[kind](client)

    def _write(self, client: SimulatedClient, operations: list[Operation], *, session: bool = True) -> None:
        command = _write(operations)
        began = self._world.history.begin()
        judged = self._world.judge.wrote(client.name, operations[0])

        def ended(outcome: Outcome | None) -> None:
            judged(outcome)
            self._next(client)
            self._settled(operations, began, outcome)

        if session:
            client.write(command, ended)
        else:
            client.request(command, ended, again=False)

    def _settled(self, operations: list[Operation], began: tuple[int, dict[Rid, int]], outcome: Outcome | None) -> None:
        history = self._world.history
        if outcome is None:
            history.unknown += 1
        elif outcome.HasField("failure"):
            history.refusals += 1
            failure = outcome.failure
            self._world.counts["above the budget"] += failure.reason == "BATCH_TOO_LARGE"
            if failure.reason == "STALE_VERSION":
                cluster, position = failure.fields["rid"][1:].split(":")
                rid = int(cluster), int(position)
                history.saw_version(began, rid, int(failure.fields["actual"]))
                self._known.pop(rid, None)
            elif failure.reason == "UNKNOWN_RECORD":
                cluster, position = failure.fields["rid"][1:].split(":")
                self._known.pop((int(cluster), int(position)), None)
        else:
            written = [((one.cluster, one.position), one.version) for one in outcome.write.written]
            made = [
                pair for pair, operation in zip(written, operations, strict=True) if not operation.HasField("delete")
            ]
            history.wrote(began, outcome.write.index, made)
            for (rid, version), operation in zip(written, operations, strict=True):
                if operation.HasField("delete"):
                    self._known.pop(rid, None)
                    continue
                text = operation.update.body or operation.create.body
                if rid not in self._known or self._known[rid][0] < version:
                    self._known[rid] = version, json.loads(text)

    # --- kinds of operations

    def _fresh(self) -> int:
        self._written += 1
        return self._written

    def _pad(self) -> str:
        return "x" * self._rng.randint(0, self._plan.padding)

    def _update(self, client: SimulatedClient, *, expects: bool) -> None:
        rid = self._rng.choice(self.registers)
        version = self._known[rid][0] if expects and rid in self._known else None
        self._write(client, [schema.update(rid, version, "Register", value=self._fresh(), pad=self._pad())])

    def _bare(self, client: SimulatedClient) -> None:
        rid = self._rng.choice(self.registers)
        self._write(client, [schema.update(rid, None, "Register", value=self._fresh(), pad=self._pad())], session=False)

    def _transfer(self, client: SimulatedClient) -> None:
        source, target = self._rng.sample(self.accounts, 2)
        if source not in self._known or target not in self._known:
            self._read(client, stale=False)
            return
        (version, fields), (other_version, other) = self._known[source], self._known[target]
        amount = self._rng.randint(1, 50)
        note = self._fresh()
        operations = [
            schema.update(source, version, "Account", balance=fields["balance"] - amount, note=note),
            schema.update(target, other_version, "Account", balance=other["balance"] + amount, note=note),
        ]
        self._write(client, operations)

    def _create(self, client: SimulatedClient) -> None:
        name = f"n{self._rng.randrange(self._plan.names)}"
        self._write(client, [schema.create("Named", name=name, colour=self._rng.choice(_COLOURS), note=self._fresh())])

    def _named(self) -> list[Rid]:
        return [rid for rid, (_, fields) in self._known.items() if fields["@class"] == "Named"]

    def _delete(self, client: SimulatedClient) -> None:
        named = self._named()
        if not named:
            self._create(client)
            return
        rid = self._rng.choice(named)
        version = self._known[rid][0] if self._rng.random() < 0.5 else None
        self._write(client, [schema.delete(rid, version)])

    def _swap(self, client: SimulatedClient) -> None:
        """Exchange the unique names of two records."""
        named = self._named()
        if len(named) < 2:
            self._create(client)
            return
        rids = self._rng.sample(named, 2)
        (version, fields), (other_version, other) = (self._known[rid] for rid in rids)
        colour = self._rng.choice(_COLOURS)
        note = self._fresh()
        operations = [
            schema.update(rids[0], version, "Named", name=other["name"], colour=colour, note=note),
            schema.update(rids[1], other_version, "Named", name=fields["name"], colour=colour, note=note),
        ]
        self._write(client, operations)

    def _read(self, client: SimulatedClient, *, stale: bool) -> None:
        began = None if stale else self._world.history.begin()
        judged = self._world.judge.reads(client.name)
        rids = [*self.registers, *self.accounts]

        def look(view: StoreView) -> None:
            if stale and DATABASE not in {database.name for database in view.list_databases()}:
                # This replica does not have the database yet.
                self._next(client)
                return
            ids = [RecordId(cluster=cluster, position=position) for cluster, position in rids]
            records = list(view.get(DATABASE, ids).records) if not stale or self._there(view) else []
            found: dict[Rid, tuple[int, bytes] | None] = dict.fromkeys(rids)
            for record in records:
                found[record.cluster, record.position] = record.version, record.body
            self._world.history.read(began, view.applied[0], view.index, found)
            if view.applied[0] >= self._ready_index:
                self._balance({rid: found[rid] for rid in self.accounts})
            if not stale:
                judged(found)
                self._learn(found)
            self._next(client)

        client.read(look, lambda: self._next(client), stale=stale)

    def _there(self, view: StoreView) -> bool:
        return schema.Clusters.of(view.get_database(DATABASE)).account >= 0

    def _balance(self, accounts: dict[Rid, tuple[int, bytes] | None]) -> None:
        there = [json.loads(state[1])["balance"] for state in accounts.values() if state is not None]
        require(not there or len(there) == len(accounts), "some accounts are there and some are not")
        require(sum(there) == BALANCE * len(there), f"a read found balances of {there}")

    def _learn(self, found: dict[Rid, tuple[int, bytes] | None]) -> None:
        for rid, state in found.items():
            if state is not None and (rid not in self._known or self._known[rid][0] < state[0]):
                self._known[rid] = state[0], json.loads(state[1])

    def _lookup(self, client: SimulatedClient) -> None:
        began = self._world.history.begin()
        name = f"n{self._rng.randrange(self._plan.names)}"

        def look(view: StoreView) -> None:
            (match,) = view.lookup(DATABASE, "Named.name", [json.dumps([name]).encode()], 0)
            applied = view.applied[0]
            index = view.index
            truth = self._world.history.truth
            found: dict[Rid, tuple[int, bytes] | None] = {
                (record.cluster, record.position): (record.version, record.body) for record in match.records
            }
            for rid in truth.rids():
                states = truth.within(rid, applied, index)
                if all(state is not None and json.loads(state[1]).get("name") == name for state in states):
                    found.setdefault(rid, None)
            self._world.history.read(began, applied, index, found)
            self._learn(found)
            self._next(client)

        client.read(look, lambda: self._next(client), stale=False)

    def _lease(self, client: SimulatedClient) -> None:
        rng = self._rng
        ttl = self._rng.choice((50, 1_000, 60_000))
        acquisition = {
            "node_id": rng.choice(self._world.ids),
            "owner": "o",
            "reason": "r",
            "ttl_ms": ttl,
        }
        requests: list[tuple[str, Any]] = [("acquire_backup_lease", acquisition)]
        if self._backup_epoch:
            checkpoint = {"epoch": self._backup_epoch, "verify": rng.random() < 0.5}
            requests += [
                ("renew_backup_lease", {"epoch": self._backup_epoch, "ttl_ms": ttl}),
                ("checkpoint", checkpoint),
                ("checkpoint", checkpoint),
                ("release_backup_lease", {"epoch": self._backup_epoch}),
                ("acquire_lease", acquisition),
                ("renew_lease", {"epoch": self._maintenance_epoch, "ttl_ms": ttl}),
                ("release_lease", {"epoch": rng.choice((self._maintenance_epoch, self._backup_epoch))}),
            ]
        kind, request = rng.choice(requests)
        command = Command(**{kind: request})

        def ended(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.HasField("lease"):
                if kind == "acquire_lease":
                    self._maintenance_epoch = outcome.lease.epoch
                elif kind == "acquire_backup_lease":
                    self._backup_epoch = outcome.lease.epoch
            self._next(client)

        client.request(command, ended, again=True)

    def _maintain_change_log(self, client: SimulatedClient, view: StoreView) -> None:
        rng = self._change_log_rng
        if view.watch_position is None or rng.random() < 0.15:
            command = set_change_log(enabled=view.watch_position is None)
        else:
            self._world.counts["trims"] += 1
            command = trim(ChangePosition(max(0, view.applied[0] - rng.randint(0, 5)), rng.randint(0, 2)))
        client.request(command, lambda _: self._next(client), again=True)

    def _index(self, client: SimulatedClient) -> None:
        """Create an index over existing records, continue its build, or drop it."""

        def look(view: StoreView) -> None:
            database = view.get_database(DATABASE)
            found = next((index for index in database.indexes if index.name == schema.LATE), None)
            if found is None:
                field, kind = self._rng.choice((("note", "UNIQUE"), ("colour", "UNIQUE"), ("colour", "NOTUNIQUE")))
                command = Command(alter_schema=schema.late_index(field, kind), builds_indexes_in_steps=True)
            elif found.HasField("build") and not found.build.failure:
                self._continue_index_build(client)
                return
            else:
                self._world.counts["indexes built" if found.maintained else "indexes not built"] += 1
                change = db.SchemaChange(drop_index=schema.LATE)
                command = Command(alter_schema=db.AlterSchemaRequest(database=DATABASE, changes=[change]))
            # A build takes many steps. Without this, few builds would end within a run.
            follow_up = self._index if self._rng.random() < 0.6 else self._next
            client.request(command, lambda _: follow_up(client), again=True)

        client.read(look, lambda: self._next(client), stale=False)

    def _continue_index_build(self, client: SimulatedClient) -> None:
        """Propose the next step. Sometimes begin again from the state of any node, as a new leader does."""
        node = self._world.nodes[self._rng.choice(self._world.ids)]
        if node.up and (not self._build_steps or self._rng.random() < 0.1):
            self._build_steps = sort_index(node.state.store, self._rng.choice((1, 100, 1 << 20)))
        if not (steps := self._build_steps):
            self._next(client)
            return
        step = steps[0]
        follow_up = self._index if self._rng.random() < 0.6 else self._next

        def ended(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.HasField("done") and step in steps:
                steps.remove(step)
            follow_up(client)

        client.request(Command(build_index=step.build_index), ended, again=True)


def _write(operations: list[Operation]) -> Command:
    return Command(write=WriteRequest(database=DATABASE, operations=operations))
