"""Checks an update only in the fields that it changes. The nodes do so from `CHANGED_FIELDS_LEVEL` on.

A stored record can violate its schema, for example after an import, a tightened constraint or an undo. That must not
block updates of its other fields. The results depend only on the two bodies, so all replicas agree.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Raw

from quiesce.constraints import Constraint
from quiesce.date_keys import ZoneOffsets
from quiesce.errors import ConstraintViolated
from quiesce_core._native import reserved_key_error
from quiesce_core.schema.bodies import decode_fully, split_document
from quiesce_core.schema.constraints import check_constraints

# Below this cluster level, the nodes check all fields of an updated record, as version 0.7.0 does.
CHANGED_FIELDS_LEVEL = 6


def check_changed_values(
    constraints: Sequence[Constraint],
    old_values: tuple[Any, ...],
    new_values: tuple[Any, ...],
    index_by_name: Mapping[str, int],
    zone: ZoneOffsets | None = None,
    pay_for_recheck: Callable[[bytes], None] = lambda _: None,
) -> None:
    """Like `check_constraints`, but skip each field that has the same value as before, or that is still missing.

    A client that replaces the whole record may spell a value differently, such as `[7]` as `[ 7.0 ]`. An invalid value
    is therefore also accepted if it equals the old one, and that was invalid too. `pay_for_recheck` is called first
    with the JSON that this comparison must decode.

    Raises:
        ConstraintViolated: for the first changed property that violates a constraint.
    """
    for constraint in constraints:
        position = index_by_name[constraint.name]
        old = old_values[position]
        new = new_values[position]
        if type(old) is type(new) and old == new:
            continue
        try:
            check_constraints((constraint,), new_values, index_by_name, zone)
        except ConstraintViolated:
            pay_for_recheck(b"".join(value for value in (old, new) if type(value) is Raw))
            # In Python, True equals 1.
            is_equal = (type(old) is bool) is (type(new) is bool) and decode_fully(old) == decode_fully(new)
            if not is_equal or _is_valid(constraint, old, zone):
                raise


def _is_valid(constraint: Constraint, value: Any, zone: ZoneOffsets | None) -> bool:
    try:
        check_constraints((constraint,), (value,), {constraint.name: 0}, zone)
    except ConstraintViolated:
        return False
    return True


def inherits_invalid_keys(body: bytes, old_body: bytes) -> bool:
    """Return whether a body's invalid reserved keys, such as a numeric `@class`, are all inside unchanged fields.

    Only a record from an old snapshot has such keys. Both bodies must have passed `validate_and_read_class`.
    """
    if reserved_key_error(old_body) is None:
        return False
    old_fields = split_document(old_body)
    changed = {name: text for name, text in split_document(body).items() if old_fields.get(name) != text}
    return reserved_key_error(msgspec.json.encode(changed)) is None
