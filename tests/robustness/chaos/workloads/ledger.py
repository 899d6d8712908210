"""A bank as a graph: each payment changes two accounts and creates an edge between them, in one SQL transaction."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from quiesce.records import RID
from tests.robustness.chaos.recorder import Recorder

ACCOUNTS = 8
BALANCE = 1_000
# The fields of the accounts and the payments, by their ids.
LedgerState = Mapping[RID, Mapping[str, Any]]


@dataclass(slots=True)
class Ledger:
    """One database with accounts, and the outcome of each payment by its number: "ok", "failed" or "unknown"."""

    database: str
    recorder: Recorder
    outcomes: list[str] = field(default_factory=list)
    # Unix milliseconds, by the number of the payment.
    acknowledged_ms: dict[int, int] = field(default_factory=dict)

    def list_acknowledged(self) -> list[int]:
        """Return the payments that each later read or snapshot must contain."""
        return [number for number, outcome in enumerate(self.outcomes) if outcome == "ok"]

    def check(self, reader: str, state: LedgerState, acknowledged: Iterable[int]) -> None:
        """Check one state of the database."""
        if contradictions := list(self._find_contradictions(state, acknowledged)):
            self.recorder.violate(f"{self.database}: {reader}: {'; '.join(contradictions)}")

    def _find_contradictions(self, state: LedgerState, acknowledged: Iterable[int]) -> Iterator[str]:
        accounts = {rid: fields for rid, fields in state.items() if "balance" in fields}
        payments = {rid: fields for rid, fields in state.items() if "amount" in fields}
        if (total := sum(account["balance"] for account in accounts.values())) != ACCOUNTS * BALANCE:
            yield f"the total is {total}"
        for rid, account in accounts.items():
            expected_balance = BALANCE
            for direction, sign in (("out", -1), ("in", 1)):
                edge_rids = sorted(edge for edge, payment in payments.items() if payment[direction] == rid)
                expected_balance += sign * sum(payments[edge]["amount"] for edge in edge_rids)
                if sorted(account.get(f"{direction}_Payment", ())) != edge_rids:
                    yield f"{direction}_Payment of {rid} does not list exactly its edges"
            if account["balance"] != expected_balance:
                yield f"{rid} has {account['balance']}, and its edges give {expected_balance}"
        counts = Counter(payment["number"] for payment in payments.values())
        for number, count in counts.items():
            if count > 1 or self.outcomes[number] == "failed":
                yield f"payment {number} happened {count} times, and its outcome was {self.outcomes[number]}"
        if lost := [number for number in acknowledged if number not in counts]:
            yield f"payments {lost} were acknowledged, and are lost"
