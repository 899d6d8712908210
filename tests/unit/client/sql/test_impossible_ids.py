"""An id that is too large for any record is treated like any other id without a record."""

import pytest

from quiesce.errors import QuiesceError
from tests.support.cluster.database import SqlDatabase


@pytest.mark.parametrize("rid", ["#9999999999:0", "#40000:0", "#6:9999999999999999999"])
@pytest.mark.parametrize(
    "statement",
    [
        "SELECT FROM {}",
        "SELECT FROM [{}, #-1:-1] WHERE name = 'a'",
        "SELECT FROM V WHERE @rid = {}",
        "SELECT FROM V WHERE @rid > {}",
        "SELECT FROM V WHERE @rid < {}",
        "SELECT {}.name AS name",
        "TRAVERSE out() FROM {}",
        "UPDATE {} SET name = 'b'",
        "DELETE FROM {}",
        "DELETE VERTEX {}",
    ],
)
def test_statement_has_the_outcome_of_a_missing_record(statement, rid):
    def run(target):
        database = SqlDatabase()
        database.run("CREATE VERTEX V SET name = 'a'")
        try:
            return database.run(statement.format(target))
        except QuiesceError as error:
            return type(error)

    assert run(rid) == run("#6:999" if rid.startswith("#6:") else "#999:0")
