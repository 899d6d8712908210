"""Over a stored value, OrientDB and Quiesce accept the same properties, apart from the documented difference."""

from collections.abc import Callable
from functools import partial

from dev.harness.orientdb.engine import EngineFailed, OrientDbEngine
from quiesce.errors import StoredValuesUnfit
from tests.support.cluster.database import SqlDatabase

DAY = "date('2020-01-02 00:00:00')"
# Each case is a stored value, and the rest of the statement that declares its field.
ACCEPTED = [
    ("null", "INTEGER"), ("7", "LONG"), ("7", "DOUBLE"), ("7", "DECIMAL"), ("19.99", "DOUBLE"), ("19.99d", "DECIMAL"),
    ("'a'", "STRING"), (DAY, "DATETIME"), ("[]", "LINKSET"), ("[1].asSet()", "EMBEDDEDLIST"), ("19.99", "ANY"),
    ("19.99", "INTEGER UNSAFE"), ("7", "INTEGER (MIN 10)"), ("null", "STRING (NOTNULL true)"),
]  # fmt: skip
REFUSED = [
    ("19.99", "INTEGER"), ("3000000000", "INTEGER"), ("300", "BYTE"), ("0.123456789012", "FLOAT"), ("7", "STRING"),
    ("'7'", "INTEGER"), ("1", "BOOLEAN"), ("7", "DATETIME"), (DAY, "LONG"), ("'2020-01-02'", "DATE"),
    ("date('2020-01-02 05:00:00')", "DATE"), ("'a'", "LINK"), ("[7]", "INTEGER"),
    ("[1, 1]", "EMBEDDEDSET"), ("{'a': 1}", "EMBEDDEDLIST"),
]  # fmt: skip
# OrientDB compares types, and Quiesce compares values.
ONLY_QUIESCE_ACCEPTS = [("7L", "INTEGER"), ("20.0", "INTEGER"), (DAY, "DATE"), ("#5:0", "LINK V")]
ONLY_ORIENTDB_ACCEPTS = [
    ("16777217", "FLOAT"), ("true", "INTEGER"), ("'a,b'", "EMBEDDEDLIST"), ("[1.5]", "EMBEDDEDLIST INTEGER"),
]  # fmt: skip


def is_accepted(run: Callable[[str], object], statement: str) -> bool:
    try:
        run(statement)
    except EngineFailed, StoredValuesUnfit:
        return False
    return True


def test_new_properties_over_stored_values(engine: OrientDbEngine) -> None:
    cases = [*ACCEPTED, *REFUSED, *ONLY_QUIESCE_ACCEPTS, *ONLY_ORIENTDB_ACCEPTS]

    def list_accepted(run: Callable[[str], object]) -> list[tuple[str, str]]:
        run("CREATE CLASS Item")
        run("CREATE CLASS Book EXTENDS Item")
        accepted = []
        for number, (value, declaration) in enumerate(cases):
            run(f"INSERT INTO Book SET f{number} = {value}")
            if is_accepted(run, f"CREATE PROPERTY Item.f{number} {declaration}"):
                accepted.append((value, declaration))
            # OrientDB cannot convert a record that violates an earlier property.
            run("DELETE FROM Book")
        return accepted

    with engine.database("types", storage="MEMORY") as name:
        assert list_accepted(partial(engine.sql, name)) == [*ACCEPTED, *ONLY_ORIENTDB_ACCEPTS]
    assert list_accepted(SqlDatabase().run) == [*ACCEPTED, *ONLY_QUIESCE_ACCEPTS]


def test_altered_properties_over_stored_values(engine: OrientDbEngine) -> None:
    expected = {
        "price TYPE INTEGER": False,
        "n TYPE STRING": False,
        "n TYPE LONG": True,
        "n MIN 10": True,
        "absent MANDATORY true": True,
    }
    with engine.database("altered", storage="MEMORY") as name:
        for run in (partial(engine.sql, name), SqlDatabase().run):
            run("CREATE CLASS Item")
            for declaration in ("price DOUBLE", "n INTEGER", "absent STRING"):
                run(f"CREATE PROPERTY Item.{declaration}")
            run("INSERT INTO Item SET price = 19.99, n = 7")
            assert {change: is_accepted(run, f"ALTER PROPERTY Item.{change}") for change in expected} == expected
