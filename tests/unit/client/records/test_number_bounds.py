"""The client reads a quoted DECIMAL as a number exactly if the nodes would accept that number."""

from decimal import Decimal
from itertools import product

from quiesce.records import decode_document
from quiesce_core._native import excessive_number


def test_client_and_nodes_have_the_same_bounds() -> None:
    exponents = ("", "e9999", "e10000", "e-9999", "e-10000", "e+0009999")
    for sign, digits, exponent in product(("", "-"), (1, 3_993, 3_994, 3_999, 4_000, 4_001), exponents):
        text = f"{sign}{'1' * digits}{exponent}"
        value = decode_document(f'{{"a":"{text}","@fieldTypes":"a=c"}}'.encode())["a"]
        assert value == (text if excessive_number(str(Decimal(text)).encode()) else Decimal(text)), (digits, exponent)
