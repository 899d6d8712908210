"""The client reads a quoted DECIMAL as a number exactly if the nodes would accept that number."""

from decimal import Decimal

import pytest

from quiesce.records import decode_document
from quiesce_core._native import excessive_number


@pytest.mark.parametrize("exponent", ["", "e9999", "e10000", "e-9999", "e-10000", "e+0009999"])
@pytest.mark.parametrize("digits", [1, 3_993, 3_994, 3_999, 4_000, 4_001])
@pytest.mark.parametrize("sign", ["", "-"])
def test_client_and_nodes_have_the_same_bounds(sign: str, digits: int, exponent: str) -> None:
    text = f"{sign}{'1' * digits}{exponent}"
    value = decode_document(f'{{"a":"{text}","@fieldTypes":"a=c"}}'.encode())["a"]
    assert value == (text if excessive_number(str(Decimal(text)).encode()) else Decimal(text))
