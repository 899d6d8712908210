"""Transactions and scripts."""

from random import Random
from typing import Any
from unittest import mock

import pytest

from quiesce import indexing
from quiesce.client.sql.statements import ClientView
from quiesce.errors import (
    BatchTooLarge,
    DuplicateKey,
    FailedAfterChange,
    InvalidStatement,
    InvalidTransaction,
    NoAnswer,
    QuiesceError,
    StaleVersion,
    StatementNotSupported,
    StatementTooLarge,
    TransactionAborted,
    UnfitValue,
)
from quiesce.records import RID
from quiesce.sql import scripts, transactions
from quiesce.sql.execution import StatementResult, run_command
from quiesce.sql.parsing.parser import is_script, parse_script, parse_statement, split_script
from quiesce.sql.reads.queries import MemoryLimits
from quiesce.sql.scripts import ScriptSession, check_script, run_as_transaction, run_script
from quiesce.sql.writes import changes
from quiesce.v1.records_pb2 import GetResponse
from tests.support.cluster.database import SqlDatabase, run_before_next_write
from tests.support.sampling import sample

ADA = "(select from Account where name = 'Ada')"
BOB = "(select from Account where name = 'Bob')"
TRANSFER = f"""
begin
let source = select from Account where name = 'Ada'
update $source set balance = $source[0].balance - 10
update Account set balance = balance + 10 where name = 'Bob'
let edge = create edge Transfer from $source to {BOB} set amount = 10
"""


def fail_reads_by_id(database: SqlDatabase, count: int) -> None:
    """Lose the answers to the next reads by id, which ends their views."""
    listener = database.cluster.listeners[1]
    observe = listener.on_response
    failures = [NoAnswer(addresses="node", seconds=1, detail="killed")] * count

    def lose_answer(response: object) -> None:
        if isinstance(response, GetResponse) and failures:
            raise failures.pop()
        observe(response)

    listener.on_response = lose_answer


def create_bank() -> SqlDatabase:
    bank = SqlDatabase()
    for text in (
        "create class Account extends V",
        "create property Account.name string",
        "create property Account.balance integer",
        "create index Account.name unique",
        "create index Account.balance notunique",
        "create class Transfer extends E",
        "insert into Account (name, balance) values ('Ada', 100), ('Bob', 100)",
    ):
        bank.run(text)
    bank.answers["Write"] = 0
    return bank


@pytest.fixture
def bank() -> SqlDatabase:
    return create_bank()


def run(database: SqlDatabase, script: str) -> StatementResult:
    statements = parse_script(script)
    check_script(statements)
    return run_script(database, statements)


def execute(session: ScriptSession, script: str) -> list[dict[str, Any]]:
    results = [session.execute(statement) for statement in parse_script(script)]
    return [dict(row) for row in results[-1].rows]


def read_balances(database: SqlDatabase) -> list[int]:
    return [row["balance"] for row in database.run("select balance from Account order by name")]


def test_a_transaction_is_one_write_and_returns_final_ids() -> None:
    bank = create_bank()
    result = run(
        bank,
        "begin; let a = create vertex Account set name = 'Cy'; let b = create vertex Account set friend = $a[0];"
        "create edge Transfer from $a to $b[0].@rid; update $a set twin = {'of': [$b[0]]}; commit; return $a",
    )
    assert (bank.answers["Write"], result.batches, result.count) == (1, 1, 4)
    cy, other, edge = (bank.read_all()[record.rid] for record in result.records if record.rid)
    assert (cy["twin"], cy["out_Transfer"], other["friend"]) == ({"of": [other.rid]}, [edge.rid], cy.rid)
    assert (edge["out"], edge["in"]) == (cy.rid, other.rid)
    [row] = result.rows
    assert (row.rid, row.version, row["out_Transfer"]) == (cy.rid, 1, [edge.rid])


def generate_statement(random: Random, number: int) -> str:
    def condition() -> str:
        balance = random.randrange(4)
        return random.choice(
            [f"balance = {balance}", f"balance > {balance}", f"name = 'n{random.randrange(number + 1)}'"]
        )

    def accounts() -> str:
        return f"(select from Account where {condition()} order by name limit 2)"

    return random.choice(
        [
            *[f"create vertex Account set name = 'n{number}', balance = {random.randrange(4)}"] * 3,
            *[f"create edge Transfer from {accounts()} to {accounts()}"] * 2,
            f"update Account set balance = (balance + 1) % 4 where {condition()}",
            f"delete vertex Account where {condition()}",
            f"delete edge Transfer from {accounts()}",
        ]
    )


@pytest.mark.extended
@pytest.mark.parametrize("seed", sample(range(8), one_in=4))
def test_statements_have_the_same_effect_inside_a_transaction(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "BATCH_RECORDS", 4)
    monkeypatch.setattr(changes, "MAX_DETACHED_EDGES", 2)
    random = Random(seed)
    inside = ScriptSession(create_bank())
    outside = ScriptSession(create_bank())
    queries = (
        "select name, balance, out().name as payees, in().name as payers from Account order by name",
        "select name from Account where balance in [1, 2, 100]",
        "select count(*) from Account",
        "select count(*) from Transfer",
        "select count(*) from (select from Account limit 3)",
    )
    for number in range(24):
        if number % 8 == 0:
            execute(inside, "begin")
        statement = generate_statement(random, number)
        assert inside.execute(parse_statement(statement)).count == outside.execute(parse_statement(statement)).count
        if number % 8 == 7:
            execute(inside, "commit")
        for query in queries:
            assert execute(inside, query) == execute(outside, query), (statement, query)


def test_a_transaction_reads_one_view_and_the_first_commit_wins(bank: SqlDatabase) -> None:
    session = ScriptSession(bank)
    execute(session, "begin; update Account set balance = 0 where name = 'Bob'")
    assert read_balances(bank) == [100, 100]
    bank.run("update Account set balance = 50")
    assert execute(session, "select balance from Account order by name") == [{"balance": 100}, {"balance": 0}]
    with pytest.raises(StaleVersion):
        execute(session, "commit")
    assert (read_balances(bank), session.in_transaction) == ([50, 50], False)


def test_snapshot_isolation_allows_write_skew(bank: SqlDatabase) -> None:
    """Each transaction keeps the sum above 0 in its own view. They change different records, so both commit."""
    sessions = {name: ScriptSession(bank) for name in ("Ada", "Bob")}
    for name, session in sessions.items():
        assert execute(session, "begin; select sum(balance) as total from Account") == [{"total": 200}]
        execute(session, f"update Account set balance = balance - 150 where name = '{name}'")
    for session in sessions.values():
        execute(session, "commit")
    assert read_balances(bank) == [-50, -50]


def test_retry_runs_the_transaction_again_on_the_new_state(bank: SqlDatabase) -> None:
    def change_ada() -> None:
        bank.run("update Account set balance = balance * 2 where name = 'Ada'")

    run_before_next_write(bank, change_ada)
    with pytest.raises(StaleVersion):
        run(bank, TRANSFER + "commit")
    run_before_next_write(bank, change_ada)
    result = run(bank, TRANSFER + "commit retry 1; return $source[0].balance")
    assert (read_balances(bank), result.count, result.rows[0]["value"]) == ([390, 110], 3, 390)
    assert bank.run("select count(*) from Transfer") == [{"count(*)": 1}]


def test_a_transaction_that_names_a_temporary_id_is_not_run_again(bank: SqlDatabase) -> None:
    session = ScriptSession(bank)
    execute(session, TRANSFER)
    [row] = execute(session, "select @rid as id from $edge")
    execute(session, f"update {row['id']} set checked = true")
    bank.run("update Account set seen = true")
    with pytest.raises(StaleVersion):
        execute(session, "commit retry 5")


def test_a_failed_statement_has_no_effect_in_its_transaction(
    bank: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "BATCH_RECORDS", 1)
    monkeypatch.setattr(transactions, "BATCH_OPERATIONS", 2)
    session = ScriptSession(bank)
    execute(session, "begin; insert into Account set name = 'Cy', balance = 1")
    with pytest.raises(UnfitValue):
        execute(session, "update Account set balance = if(name = 'Ada', 5, 'many')")
    with pytest.raises(BatchTooLarge):
        execute(session, "update Account set balance = 7")
    with pytest.raises(InvalidTransaction):
        execute(session, "create class Other")
    with pytest.raises(StatementNotSupported):
        execute(session, "select from index:Account.name")
    execute(session, "commit")
    assert read_balances(bank) == [100, 100, 1]


def test_a_lookup_finds_the_keys_from_before_a_failed_statement(
    bank: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "BATCH_RECORDS", 1)
    session = ScriptSession(bank)
    execute(session, "begin; update Account set balance = 1 where balance = 100")
    with pytest.raises(UnfitValue):
        execute(session, "update Account set balance = if(name = 'Ada', 5, 'many') where balance = 1")
    assert execute(session, "select name from Account where balance = 1") == [{"name": "Ada"}, {"name": "Bob"}]


def test_a_view_of_a_transaction_does_not_see_later_changes(bank: SqlDatabase) -> None:
    staged = transactions.StagedTransaction(bank)
    run_command(staged, parse_statement("update Account set balance = 1 where name = 'Ada'"))
    with staged.open_view() as view:

        def read_all() -> list[Any]:
            records = [record for batch in view.scan(class_name="Account") for record in batch]
            lookups = [view.look_up("Account.balance", [[balance]]) for balance in (1, 2, 100)]
            return [records, list(view.get([record.rid for record in records])), lookups]

        before = read_all()
        for text in ("insert into Account set balance = 1", "update Account set balance = 2"):
            run_command(staged, parse_statement(text))
        assert read_all() == before


def test_a_lookup_visits_only_the_staged_records_of_its_key(bank: SqlDatabase) -> None:
    session = ScriptSession(bank)
    values = ", ".join(f"('n{number}', {number})" for number in range(200))
    execute(
        session, f"begin; insert into Account (name, balance) values {values}; select from Account where balance = 0"
    )
    with mock.patch.object(indexing, "build_index_entries", side_effect=indexing.build_index_entries) as spy:
        assert execute(session, "update Account set balance = 8 where balance = 7") == [{"count": 1}]
    assert spy.call_count < 10


def test_batches_of_delete_vertex_do_not_scan_again(bank: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    """The view of a transaction runs one scan at a time, so a second scan would wait for the statement's own."""
    monkeypatch.setattr(changes, "BATCH_RECORDS", 1)
    with mock.patch.object(ClientView, "scan", autospec=True, side_effect=ClientView.scan) as scan:
        script = "begin; delete vertex Account where name.trim() in (select name from Account); commit"
        assert run(bank, script).count == 2
    assert scan.call_count == 2


def test_rollback_and_a_failed_commit_change_nothing(bank: SqlDatabase) -> None:
    before = bank.read_all()
    assert [dict(row) for row in run(bank, TRANSFER + "rollback").rows] == [{"operation": "rollback"}]
    with pytest.raises(DuplicateKey):
        run(bank, TRANSFER + "insert into Account set name = 'Ada'; commit retry 3")
    assert bank.read_all() == before


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        ("selec 2", InvalidStatement),
        ("begin; delete vertex Account", InvalidTransaction),
        ("commit", InvalidTransaction),
        ("begin; begin; commit", InvalidTransaction),
        ("begin; create class Other; commit", InvalidTransaction),
        ("begin; return 1; commit", InvalidTransaction),
        ("select from $missing", InvalidTransaction),
        ("select from Account where name in (select $missing)", InvalidTransaction),
        ("list databases", StatementNotSupported),
    ],
)
def test_an_invalid_script_is_refused_before_its_first_statement(
    bank: SqlDatabase, rest: str, error: type[QuiesceError]
) -> None:
    with pytest.raises(error):
        run(bank, f"insert into Account set name = 'Cy'; {rest}")
    assert bank.answers["Write"] == 0


def test_a_failure_after_a_commit_says_that_the_database_was_changed(bank: SqlDatabase) -> None:
    with pytest.raises(FailedAfterChange):
        run(bank, TRANSFER + "commit; select from Nothing")


def test_transactions_of_an_atomic_script_become_one(bank: SqlDatabase) -> None:
    assert run_as_transaction(bank, parse_script(f"{TRANSFER} commit; {TRANSFER} commit")).batches == 1
    assert run_as_transaction(bank, parse_script(f"{TRANSFER} rollback")).batches == 0
    with pytest.raises(InvalidTransaction):
        run_as_transaction(bank, parse_script(f"{TRANSFER} commit; {TRANSFER} rollback"))
    assert (bank.answers["Write"], read_balances(bank)) == (1, [80, 120])


def test_a_script_survives_the_loss_of_its_view(bank: SqlDatabase) -> None:
    fail_reads_by_id(bank, 2)
    run(bank, TRANSFER + "commit")
    fail_reads_by_id(bank, 3)
    with pytest.raises(TransactionAborted):
        run(bank, TRANSFER + "commit")
    assert read_balances(bank) == [90, 110]


@pytest.mark.parametrize(
    "statements", [["commit"], ["update #6:99 set x = 1", "insert into V set x = 1", "commit retry 2"]]
)
def test_an_open_transaction_ends_with_its_view(bank: SqlDatabase, statements: list[str]) -> None:
    session = ScriptSession(bank)
    execute(session, TRANSFER)
    fail_reads_by_id(bank, 1)
    for statement in statements:
        with pytest.raises(TransactionAborted):
            execute(session, statement)
    assert (bank.answers["Write"], session.in_transaction) == (0, False)


def test_no_temporary_id_is_stored(bank: SqlDatabase) -> None:
    link = "begin; let a = insert into Account set name = 'Cy'; update Account set friend = $a[0];"
    with pytest.raises(UnfitValue, match="temporary id"):
        run(bank, link + "rollback; update Account set friend = $a[0]")
    with pytest.raises(UnfitValue, match="inside a longer string"):
        run(bank, link + "update Account set text = 'friend of ' + $a[0].@rid; commit")
    run(bank, link + "update Account set text = '#9:-2'; delete vertex $a; commit")
    assert bank.run("select friend, text from Account limit 1") == [{"friend": RID(-1, -1), "text": "#9:-2"}]


@pytest.mark.parametrize(
    ("script", "rows"),
    [
        ("let n = 2 + 3; let $m = [$n, 7]; return $m[0] * $n", [{"value": 25}]),
        ("let a = select name from Account; select name from $a where name > 'B'", [{"name": "Bob"}]),
        ("let a = select name from Account limit 1; select name from Account where name in $a", [{"name": "Ada"}]),
        (f"let a = {BOB}; select name from Account where @rid = $a", [{"name": "Bob"}]),
        (f"let a = {BOB}; delete vertex $a; return $a[0].name", [{"value": "Bob"}]),
        (f"let a = {BOB}; return $a[0]", [{"name": "Bob", "balance": 100}]),
        (f"let a = {ADA}; insert into V set copy = $a[0].name", [{"copy": "Ada"}]),
        (
            "let a = select from Account; return {'n': $a.size(), 'names': $a.name}",
            [{"value": {"n": 2, "names": ["Ada", "Bob"]}}],
        ),
        ("let a = update Account set x = 1; return $a", [{"count": 2}]),
        ("let a = select from Account where name = 'none'; delete vertex $a", [{"count": 0}]),
        ("let a = select name from Account; return $a[1]", [{"name": "Bob"}]),
        ("let a = 1; return", [{"value": None}]),
    ],
)
def test_variables_hold_rows_or_values(bank: SqlDatabase, script: str, rows: list[dict[str, Any]]) -> None:
    assert [dict(row) for row in run(bank, script).rows] == rows


def test_the_variables_of_a_script_share_one_memory_limit(bank: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scripts, "MemoryLimits", lambda: MemoryLimits(rows=3, body_bytes=1_000))
    run(bank, "let a = select from Account;" * 3)
    for script in ("let a = select from Account; let b = $a", "let a = 'x';" + "let a = $a + $a;" * 10):
        with pytest.raises(StatementTooLarge):
            run(bank, script)


def test_only_begin_and_let_start_a_script() -> None:
    assert is_script("/* pay */ -- now\n begin; commit")
    assert not is_script("insert into V set a = 1; delete vertex V")
    # Otherwise the first line would run without its condition.
    assert len(list(split_script("update V set a = 1\nreturn after\nwhere b = 2"))) == 1


@pytest.mark.parametrize("value", ["nothing(1)", "name.nothing()", "abs(1, 2)", "count(*)"])
def test_a_wrong_call_is_refused_before_anything_runs(bank: SqlDatabase, value: str) -> None:
    update = f"update Account set x = {value} where name = 'Eve'"
    with pytest.raises((StatementNotSupported, UnfitValue)):
        bank.run(update)
    with pytest.raises((StatementNotSupported, UnfitValue)):
        run(bank, f"let eve = create vertex Account set name = 'Eve'; {update}")
    assert bank.answers["Write"] == 0


def test_rollback_restores_the_records_of_earlier_variables(bank: SqlDatabase) -> None:
    script = f"let a = {ADA}; begin; update $a set balance = 0; let b = $a[0].balance; rollback;"
    assert run(bank, script + "return [$a[0].balance, $b]").rows[0]["value"] == [100, 0]


def test_retry_does_not_see_the_changes_of_the_failed_run(bank: SqlDatabase) -> None:
    run_before_next_write(bank, lambda: bank.run("update Account set seen = true"))
    run(bank, f"let a = {ADA}; begin; update $a set balance = $a[0].balance - 10; let b = $a; commit retry 1")
    assert read_balances(bank) == [90, 100]


@pytest.mark.parametrize(
    "text",
    [
        "update Account set a = tags[0-2]",
        "update Account increment balance -= 1",
        "insert into cluster:account cluster v set a = 1",
        "create cluster c id 99999999999",
        r"create property Account.a string (default '\ud800')",
    ],
)
def test_form_without_a_meaning_is_refused_before_the_script_runs(bank: SqlDatabase, text: str) -> None:
    with pytest.raises((InvalidStatement, StatementNotSupported, UnfitValue)):
        run(bank, f"insert into Account set name = 'Cy'; {text}")
    assert bank.answers["Write"] == 0
