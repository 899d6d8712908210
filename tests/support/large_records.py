"""Every form of statement, on a graph whose records are together far larger than one answer of a node.

The vertices of `P` are large, and `next` joins them to a ring. One `Hub` has a large edge `Has` to each of them.
"""

from collections.abc import Callable, Sequence
from typing import Any

from quiesce.records import RID


def create_graph(run: Callable[[str], Any], count: int, record_bytes: int) -> None:
    """Fill a new database. `P` gets record cluster 6, and `Hub` 7."""
    for statement in (
        "CREATE CLASS P EXTENDS V",
        "CREATE CLASS Hub EXTENDS V",
        "CREATE CLASS Has EXTENDS E",
        "CREATE PROPERTY P.n INTEGER",
        "CREATE INDEX P.n UNIQUE",
        f"INSERT INTO P (n, next) VALUES {', '.join(f'({n}, #6:{(n + 1) % count})' for n in range(count))}",
        f"CREATE VERTEX Hub SET members = {format_ids(count)}",
        *(f"CREATE EDGE Has FROM #7:0 TO (SELECT FROM P WHERE n % 4 = {rest})" for rest in range(4)),
        *(f"UPDATE {name} SET text = '{'x' * record_bytes}'" for name in ("P", "Has")),
    ):
        run(statement)


def format_ids(count: int) -> str:
    return f"[{', '.join(str(RID(6, position)) for position in range(count))}]"


def list_queries(count: int) -> Sequence[tuple[str, int]]:
    """Return queries with small answers, and the number of rows of each."""
    return [
        (f"SELECT n FROM {format_ids(count)}", count),
        (f"SELECT n FROM P WHERE @rid IN {format_ids(count)}", count),
        (f"SELECT n FROM P WHERE n IN {list(range(count))}", count),
        ("SELECT n FROM P WHERE n >= 0", count),
        (f"SELECT n FROM P ORDER BY n DESC LIMIT {count - 1}", count - 1),
        ("SELECT n FROM (SELECT FROM P ORDER BY next.n)", count),
        ("SELECT DISTINCT next.next.n FROM cluster:6", count),
        ("SELECT n, count(*) FROM P GROUP BY n", count),
        ("SELECT n FROM P WHERE n IN (SELECT n FROM P) AND next IN (SELECT FROM P) AND n IN (SELECT n FROM P)", count),
        ("SELECT n FROM P LET $next = (SELECT FROM $parent.$current.next) WHERE $next.size() = 1", count),
        ("SELECT n FROM (SELECT expand($a) LET $a = (SELECT FROM P), $b = (SELECT FROM P) WHERE $b[1].n = 1)", count),
        ("SELECT n FROM P ORDER BY text DESC", count),
        ("SELECT n FROM (SELECT expand(out()) FROM Hub)", count),
        ("SELECT out().next.n AS n FROM Hub UNWIND n", count),
        ("SELECT outE().inV().in() AS hub FROM Hub UNWIND hub", count),
        ("SELECT members[next.n > 0] AS member FROM Hub UNWIND member", count - 1),
        ("SELECT @rid FROM Hub WHERE members CONTAINS (next.n = 0)", 1),
        ("SELECT n FROM (TRAVERSE both() FROM Hub)", count + 1),
        ("SELECT n FROM (TRAVERSE * FROM Hub)", 2 * count + 1),
    ]


def list_changes(count: int) -> Sequence[tuple[str, int]]:
    """Return changes that run one after the other, and the number of records of each."""
    return [
        (f"UPDATE {format_ids(count)} SET m = next.n", count),
        ("UPDATE (SELECT expand(members) FROM Hub) MERGE {'k': 1} RETURN AFTER next.n", count),
        ("UPDATE P SET m = 0 UPSERT WHERE n = 0", 1),
        ("UPDATE Hub REMOVE members[next.n > 0]", 1),
        ("INSERT INTO V SET numbers = (SELECT n FROM P)", 1),
        ("DELETE EDGE Has FROM (SELECT FROM V) TO (SELECT FROM P) WHERE in.n % 10 = 0", count // 10),
        ("DELETE EDGE Has WHERE in.n % 10 = 1", count // 10),
        ("DELETE VERTEX P WHERE n % 10 = 2", count // 10),
        ("DELETE VERTEX Hub", 1),
        (f"DELETE FROM {format_ids(count)} WHERE n % 2 = 1 UNSAFE", count // 2),
        ("TRUNCATE CLASS P UNSAFE", count * 4 // 10),
    ]
