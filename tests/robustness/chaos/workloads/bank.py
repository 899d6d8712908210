"""A bank with accounts. Each transfer changes two accounts and creates a record, in one transaction.

So the records in a consistent view determine the correct balance of every account.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from quiesce import AsyncClient
from quiesce.records import RID, Record, create
from quiesce.text import clock_ms
from quiesce.v1.databases_pb2 import ClassDefinition, SchemaChange
from tests.robustness.chaos.recorder import Recorder
from tests.robustness.chaos.workload_context import HistoryCut

ACCOUNTS = 8
BALANCE = 1_000


@dataclass(slots=True)
class Transfer:
    """A transfer and its outcome. `index` is the log index if the transfer was acknowledged, otherwise 0."""

    number: int
    giver: RID
    taker: RID
    amount: int
    outcome: str = "unknown"
    index: int = 0
    # Unix milliseconds.
    sent_ms: int = field(default_factory=clock_ms)
    acknowledged_ms: int = 0

    def document(self) -> dict[str, object]:
        return {"number": self.number, "giver": str(self.giver), "taker": str(self.taker), "amount": self.amount}


@dataclass(slots=True)
class Bank:
    """One database with accounts. It is used for some hundred transfers."""

    database: str
    recorder: Recorder
    accounts: list[RID] = field(default_factory=list)
    opened: int = 0
    transfers: dict[int, Transfer] = field(default_factory=dict)

    async def open(self, client: AsyncClient) -> None:
        """Create the database and its accounts."""
        await client.create_database(self.database)
        classes = [ClassDefinition(name="Account"), ClassDefinition(name="Transfer")]
        await client.raw.alter_schema(self.database, [SchemaChange(create_class=one) for one in classes])
        new = [create({"balance": BALANCE}, class_name="Account") for _ in range(ACCOUNTS)]
        answer = await client.database(self.database).write(new)
        self.accounts = [record.rid for record in answer]
        self.opened = answer.log_index

    def check(self, who: str, records: Iterable[Record], index: int) -> None:
        """Check the records that a client saw in one view at a log index."""
        wrong = list(self._contradictions(list(records), index))
        if wrong:
            self.recorder.violate(f"{self.database}: {who} at index {index}: {'; '.join(wrong)}")

    def check_cut(self, cut: HistoryCut, records: Mapping[RID, Record], final: Mapping[RID, Record]) -> None:
        """Check the records at a recovery point. `final` shows in which order the unknown transfers have happened."""
        wrong = list(self._contradictions(list(records.values()), cut.last)) if records else []
        if (cut.included >= self.opened and not records) or (cut.last < self.opened and records):
            wrong.append(f"it has {len(records)} records, and was opened at index {self.opened}")
        transfers, all_transfers = (
            [state[rid] for rid in sorted(state) if "number" in state[rid]] for state in (records, final)
        )
        if transfers != all_transfers[: len(transfers)]:
            wrong.append("its transfers are not the first ones of the final content")
        numbers = {record["number"] for record in transfers}
        for number, transfer in self.transfers.items():
            if number not in numbers and (0 < transfer.index <= cut.included or cut.is_after(transfer.acknowledged_ms)):
                wrong.append(f"it lacks {transfer}")
            elif number in numbers and cut.is_before(transfer.sent_ms):
                wrong.append(f"it has {transfer}, which was sent {transfer.sent_ms - cut.time_ms} ms later")
        if wrong:
            self.recorder.violate(f"{self.database}: {cut}: {'; '.join(wrong)}")

    def _contradictions(self, records: list[Record], index: int) -> Iterable[str]:
        if index < self.opened:
            return
        expected = dict.fromkeys(self.accounts, BALANCE)
        balances: dict[RID, int] = {}
        seen: set[int] = set()
        for record in records:
            document = record.document()
            if document["@class"] == "Account":
                balances[record.rid] = int(str(document["balance"]))
                continue
            number = int(str(document["number"]))
            transfer = self.transfers.get(number)
            if transfer is None or {**transfer.document(), "@class": "Transfer"} != document:
                yield f"nobody asked for {document}"
                continue
            if number in seen:
                yield f"transfer {number} happened twice"
            seen.add(number)
            if transfer.outcome == "failed":
                yield f"transfer {number} happened, though the answer was that it would not"
            if transfer.index > index:
                yield f"transfer {number} of index {transfer.index} is there already"
            expected[transfer.giver] -= transfer.amount
            expected[transfer.taker] += transfer.amount
        # A read may see only the first commands of the entry at its index.
        lost = [t.number for t in self.transfers.values() if 0 < t.index < index and t.number not in seen]
        if lost:
            yield f"transfers {lost} were acknowledged, and are lost"
        if balances != expected:
            yield f"the balances are {_tell(balances)}, and should be {_tell(expected)}"


def _tell(balances: dict[RID, int]) -> str:
    return ", ".join(f"{rid} {balance}" for rid, balance in sorted(balances.items()))
