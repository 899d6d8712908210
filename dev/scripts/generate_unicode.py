"""Writes client/quiesce/unicode_tables.py. It needs Python 3.11, which has Unicode 14.0: see docs/decisions/0088.

The tables are part of the format. So this script is a record of their origin, and no build runs it.
Run it as `python3.11 -m dev.scripts.generate_unicode`.
"""

import sys
import textwrap
import unicodedata
from collections.abc import Callable, Iterable

from dev.harness.paths import ROOT

VERSION = "14.0.0"
TARGET = ROOT / "client" / "quiesce" / "unicode_tables.py"
CHARACTERS = [chr(code) for code in range(sys.maxunicode + 1)]
HEAD = f'''"""The tables of Unicode {VERSION}. Written by dev/scripts/generate_unicode.py. Never change them.

All code points are hexadecimal. A set has ranges `first-last`. A mapping has runs `first-last/step:target`, where
`target` belongs to `first` and the other characters keep this distance. A `+` joins the characters of a longer target.
"""

UNICODE_VERSION = "{VERSION}"
'''


def encode_set(contains: Callable[[str], bool]) -> list[str]:
    ranges: list[list[int]] = []
    for code in map(ord, filter(contains, CHARACTERS)):
        if ranges and ranges[-1][1] == code - 1:
            ranges[-1][1] = code
        else:
            ranges.append([code, code])
    return [f"{first:x}-{last:x}" for first, last in ranges]


def encode_mapping(convert: Callable[[str], str]) -> list[str]:
    runs: list[tuple[int, int, int, str]] = []
    for code, character in enumerate(CHARACTERS):
        target = convert(character)
        if target == character:
            continue
        if runs:
            first, last, step, first_target = runs[-1]
            same_distance = len(target) == len(first_target) == 1 and ord(target) - code == ord(first_target) - first
            if same_distance and code - last in ((1, 2) if first == last else (step,)):
                runs[-1] = (first, code, code - last, first_target)
                continue
        runs.append((code, code, 1, target))
    return [
        f"{first:x}-{last:x}/{step}:{'+'.join(f'{ord(character):x}' for character in target)}"
        for first, last, step, target in runs
    ]


def is_cased(character: str) -> bool:
    """Python does not show this property and the next one. But they decide whether a sigma ends a word."""
    return f"{character}Σ".lower().endswith("ς")


def is_case_ignorable(character: str) -> bool:
    return f"a{character}Σ".lower().endswith("ς") and not is_cased(character)


def constant(name: str, items: Iterable[str]) -> str:
    return f'\n{name} = """\n{textwrap.fill(" ".join(items), 120, break_on_hyphens=False)}\n"""\n'


def main() -> None:
    if unicodedata.unidata_version != VERSION:
        sys.exit(f"This Python has Unicode {unicodedata.unidata_version}. Run the script with Python 3.11.")
    tables = {
        "CASE_FOLDING": encode_mapping(str.casefold),
        "LOWER_CASE": encode_mapping(str.lower),
        "UPPER_CASE": encode_mapping(str.upper),
        "DIGITS": encode_mapping(lambda character: str(unicodedata.decimal(character, character))),
        "SPACES": encode_set(str.isspace),
        "PRINTABLE": encode_set(str.isprintable),
        "CASED": encode_set(is_cased),
        "CASE_IGNORABLE": encode_set(is_case_ignorable),
    }
    TARGET.write_text(HEAD + "".join(constant(name, items) for name, items in tables.items()))


if __name__ == "__main__":
    main()
