"""A drill assertion passes only if its query returns true, and a failure never reveals record values."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.errors import InvalidDatabaseName, InvalidRequest
from quiesce.limits import ASSERTIONS
from quiesce.sql.execution import run_query
from quiesce.sql.parsing.parser import parse_statement
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce_coordinator.jobs.drill.assertion_process import check_assertion
from quiesce_coordinator.jobs.drill.assertions import DrillAssertion, assertions_from_messages
from tests.support.coordinator.specs import make_spec
from tests.support.core.site import BackedUpDatabase


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    site: Any = BackedUpDatabase(tmp_path_factory.mktemp("assertions"))
    site.sql("CREATE CLASS Order", "INSERT INTO Order (total, name) VALUES (5, 'secret'), (-1, 'secret')")
    database = SimpleNamespace(query=lambda query: run_query(site, parse_statement(query)))
    yield SimpleNamespace(database=lambda _: database)
    site.close()


@pytest.mark.parametrize(
    ("query", "problem"),
    [
        ("SELECT count(*) > 0 FROM Order", ""),
        ("SELECT count(*) = 2, max(total) < 9 FROM Order", ""),
        ("SELECT count(*) = 0 FROM Order WHERE total > 9", ""),
        ("SELECT count(*) > 0 FROM V", "it is false"),
        ("SELECT total > 0 FROM Order", "it is false"),
        ("SELECT true FROM V", "it returns no row"),
        ("SELECT count(*) FROM Order", "it must return only true or false"),
        ("SELECT missing FROM Order", "it must return only true or false"),
        ("SELECT FROM Order", "it must return only true or false"),
        ("SELECT count(*) > 0 FROM Missing", "it fails with UnknownClass"),
        ("SELECT name.asInteger() > 0 FROM Order", "it fails with UnfitValue"),
        ("DELETE FROM Order", "it fails with InvalidRequest"),
    ],
)
def test_only_true_passes(client: Any, query: str, problem: str) -> None:
    result = check_assertion(client, DrillAssertion("people", query))
    assert (result.startswith(problem), bool(result), "secret" in result) == (True, bool(problem), False), result


def test_assertions_that_can_never_hold_are_refused() -> None:
    valid = Assertion(database="shop", query="SELECT true")
    for messages in (
        [valid] * (ASSERTIONS + 1),
        [Assertion(database="shop", query=" ")],
        [Assertion(database="system", query=valid.query)],
        [Assertion(query=valid.query)],
    ):
        with pytest.raises((InvalidRequest, InvalidDatabaseName)):
            assertions_from_messages(messages)
    with pytest.raises(InvalidRequest, match="does not back it up"):
        make_spec("a", every_ms=60_000, databases=("other",), assertions=[valid])
