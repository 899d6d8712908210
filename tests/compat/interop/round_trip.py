"""One export on its way through Quiesce and OrientDB, both ways, compared at each step."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from dev.harness.cluster import Cluster
from dev.harness.orientdb.engine import EngineFailed, OrientDbEngine
from quiesce import AsyncClient, Client
from quiesce_core.orientdb import Differences, compare_exports, export_database, import_database, survey_export
from quiesce_core.orientdb.options import DEFAULT_ENGINE
from quiesce_core.records.differences import Difference
from tests.compat.interop.known_differences import ExportContext, explain_difference
from tests.support.comparison import compare_with_database

# Of what no rule explains.
LISTED = 20
OPTIONS = "-preserveRids=true"


@dataclass(slots=True)
class RoundTripResult:
    """The result of one export."""

    name: str
    # The program that wrote it.
    engine: str = "Quiesce"
    exporter: int = DEFAULT_ENGINE.exporter_version
    records: int = 0
    # Between the file and Quiesce's database, and between that and Quiesce's own export.
    changed_by_quiesce: list[Difference] = field(default_factory=list)
    # Records that OrientDB's import and export changed, apart from their versions, left out or added.
    changed: set[str] = field(default_factory=set)
    # What OrientDB changed, by the limit that explains it.
    limits: Counter[str] = field(default_factory=Counter)
    unexplained: list[Difference] = field(default_factory=list)
    unexplained_count: int = 0
    # Why OrientDB does not take the file at all, in its words.
    refused: str = ""
    # Between OrientDB's export and what Quiesce made of it.
    changed_on_the_way_back: list[Difference] = field(default_factory=list)

    @property
    def whole(self) -> bool:
        """Whether nothing was lost that OrientDB's limits do not explain."""
        wrong = self.changed_by_quiesce or self.unexplained or self.refused or self.changed_on_the_way_back
        return not wrong


class RoundTripRunner:
    """Carries exports through a cluster and an engine; files are written below `folder`."""

    def __init__(self, cluster: Cluster, engine: OrientDbEngine, folder: Path) -> None:
        self._cluster = cluster
        self._engine = engine
        self._folder = folder

    @property
    def addresses(self) -> str:
        """Where the cluster is."""
        return self._cluster.addresses

    def file(self, path: Path) -> RoundTripResult:
        """Carry an export through everything."""
        info = survey_export(path).info
        passage = RoundTripResult(path.name, info.engine_version.partition(" ")[0], info.exporter_version)
        self.bring_in(path, "passage")
        passage.changed_by_quiesce = self._against_database(path, "passage")
        try:
            ours = self.take_out("passage")
        finally:
            self.drop("passage")
        passage.changed_by_quiesce += compare_exports(path, ours).listed
        self.through_engine(ours, passage)
        return passage

    def database(self, name: str) -> RoundTripResult:
        """Carry a database that is in the cluster through OrientDB, and back."""
        passage = RoundTripResult(name)
        self.through_engine(self.take_out(name), passage)
        return passage

    def through_engine(self, ours: Path, passage: RoundTripResult) -> None:
        """Let OrientDB import and export a file; bring that back into Quiesce."""
        theirs = self._folder / f"{ours.name.partition('.')[0]}-orientdb.json.gz"
        theirs.unlink(missing_ok=True)
        with self._engine.database("passage", storage="MEMORY"):
            try:
                self._engine.import_file("passage", ours, OPTIONS)
                self._engine.export_file("passage", theirs)
            except EngineFailed as error:
                passage.refused = str(error)
                return
        side = ExportContext(survey_export(ours), passage.exporter)
        passage.records = side.survey.records

        def explain(difference: Difference) -> None:
            if difference.kind == "record" and difference.path != "@version":
                passage.changed.add(difference.name)
            limit = explain_difference(difference, side)
            if limit is not None:
                passage.limits[limit] += 1
                return
            passage.unexplained_count += 1
            if len(passage.unexplained) < LISTED:
                passage.unexplained.append(difference)

        compare_exports(ours, theirs, differences=Differences(on_difference=explain))
        self.bring_in(theirs, "back")
        passage.changed_on_the_way_back = self._against_database(theirs, "back")
        try:
            again = self.take_out("back")
        finally:
            self.drop("back")
        passage.changed_on_the_way_back += compare_exports(theirs, again).listed

    def bring_in(self, path: Path, name: str) -> None:
        """Import a file."""
        self._run(lambda client: import_database(client, path, name))

    def take_out(self, name: str) -> Path:
        """Export a database."""
        path = self._folder / f"{name}.json.gz"
        self._run(lambda client: export_database(client.raw, name, path, overwrite=True))
        return path

    def drop(self, name: str) -> None:
        """Remove a database."""
        with self.client() as client:
            client.drop_database(name)

    def client(self) -> Client:
        """Return a client of the cluster."""
        return self._cluster.client()

    def _against_database(self, path: Path, name: str) -> list[Difference]:
        return self._run(lambda client: compare_with_database(path, client, name)).listed

    def _run[T](self, call: Callable[[AsyncClient], Awaitable[T]]) -> T:
        # In this process: the start of a command would take longer than the transfer of a small database.
        async def connect_and_call() -> T:
            async with AsyncClient(self._cluster.addresses, timeout=60) as client:
                return await call(client)

        return asyncio.run(connect_and_call())
