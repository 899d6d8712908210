"""Reading an export with the product's reader, and comparing with the reference reader."""

import base64
import json
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.orientdb.reader import ExportReader, ExportSection
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.records.lossless_json import JsonPairs

BLOB = RecordKind.RECORD_KIND_BLOB


def read_sections_and_records(path: Path, chunk_bytes: int = 1 << 20) -> tuple[dict[str, bytes], list[ExportedRecord]]:
    sections = {}
    records = []
    with ExportReader(path, chunk_bytes=chunk_bytes, batch_records=7) as reader:
        for part in reader:
            if isinstance(part, ExportSection):
                sections[part.name] = part.text
            else:
                records += part
        assert reader.progress == 1
    return sections, records


def assert_same_as_reference(path: Path, text: str, chunk_bytes: int = 1 << 20) -> None:
    sections, records = read_sections_and_records(path, chunk_bytes)
    expected_sections, expected = parse_export(text)
    assert sections.keys() == expected_sections.keys()
    for name, content in sections.items():
        if name != "brokenRids":
            assert ReferenceParser(content.decode()).parse_value() == expected_sections[name]
    assert [[one.cluster, one.position] for one in records] == [
        [int(part) for part in str(one["@rid"]).strip("#").split(":")] for one in expected
    ]
    for ours, theirs in zip(records, expected, strict=True):
        version = theirs.get("@version")
        assert ours.version == (int(version.text) if version else 1)
        found = ours.body if ours.kind == BLOB else ReferenceParser(ours.body.decode()).parse_value()
        assert found == extract_body(theirs)
        if ours.kind != BLOB:
            assert ours.body.startswith(b'{"@class"') or "@class" not in theirs
            assert not {"@type", "@rid", "@version"} & json.loads(ours.body).keys()


class BadExport(ValueError):
    pass


@dataclass
class Number:
    text: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Number) and self.text == other.text

    def __hash__(self) -> int:
        return hash(self.text)


class ReferenceParser:
    def __init__(self, text: str) -> None:
        self.text = text.removeprefix("\ufeff")
        self.at = 0

    def peek(self) -> str:
        while self.at < len(self.text) and self.text[self.at] in " \t\r\n":
            self.at += 1
        return self.text[self.at] if self.at < len(self.text) else ""

    def expect(self, expected: str) -> None:
        if self.peek() != expected:
            raise BadExport(f"{expected} expected at {self.at}")
        self.at += 1

    def parse_string(self) -> str:
        self.expect('"')
        out = ""
        while True:
            if self.at >= len(self.text):
                raise BadExport("string without end")
            character = self.text[self.at]
            self.at += 1
            if character == '"':
                # Halves of a pair may stand in two escapes.
                return out.encode("utf-16", "surrogatepass").decode("utf-16")
            if ord(character) < 0x20:
                raise BadExport("control character")
            if character == "\\":
                kind = self.text[self.at : self.at + 1]
                self.at += 1
                if kind == "u":
                    digits = self.text[self.at : self.at + 4]
                    if len(digits) < 4 or any(one not in "0123456789abcdefABCDEF" for one in digits):
                        raise BadExport("escape")
                    self.at += 4
                    out += chr(int(digits, 16))
                elif kind and kind in '"\\/bfnrt':
                    out += {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}.get(kind, kind)
                else:
                    raise BadExport("escape")
            else:
                out += character

    def parse_value(self) -> object:
        start = self.peek()
        if start == '"':
            return self.parse_string()
        if start == "{":
            return self.parse_object()
        return self.parse_array() if start == "[" else self.parse_literal()

    def parse_array(self) -> list[object]:
        self.expect("[")
        items: list[object] = []
        if self.peek() == "]":
            self.at += 1
            return items
        while True:
            items.append(self.parse_value())
            if self.peek() == "]":
                self.at += 1
                return items
            self.expect(",")

    def parse_literal(self) -> object:
        word = ""
        while self.at < len(self.text) and self.text[self.at] not in " \t\r\n,]}":
            word += self.text[self.at]
            self.at += 1
        if word in ("true", "false", "null"):
            return {"true": True, "false": False, "null": None}[word]
        if word in ("NaN", "Infinity", "-Infinity"):
            return word
        digits = word.removeprefix("-")
        if not digits[:1].isdigit() or (digits[0] == "0" and digits[1:2].isdigit()):
            raise BadExport(f"{word!r} is no value")
        try:
            Decimal(word)
        except ArithmeticError as error:
            raise BadExport(word) from error
        if word[-1] not in "0123456789" or ("." in word and not word.split(".")[1][:1].isdigit()):
            raise BadExport(word)
        return Number(word)

    def parse_object(self) -> dict[str, object]:
        self.expect("{")
        fields: dict[str, object] = {}
        types: dict[str, str] = {}
        if self.peek() == "}":
            self.at += 1
            return fields
        while True:
            key = self.parse_string()
            self.expect(":")
            value = self.parse_value()
            if key == "@fieldTypes":
                assert isinstance(value, str)
                types |= dict(entry.rsplit("=", 1) for entry in value.split(",") if "=" in entry)
                value = types
            fields[key] = value
            if self.peek() == "}":
                self.at += 1
                return fields
            self.expect(",")


def parse_export(text: str) -> tuple[dict[str, object], list[dict[str, object]]]:
    """Return the sections but `records`, and the records."""
    reader = ReferenceParser(text)
    sections: dict[str, object] = {}
    records: list[dict[str, object]] = []
    reader.expect("{")
    while reader.peek() != "}":
        name = reader.parse_string()
        reader.expect(":")
        if name == "records":
            reader.expect("[")
            while reader.peek() != "]":
                if reader.peek() == ",":
                    reader.at += 1
                else:
                    records.append(reader.parse_object())
            reader.at += 1
        elif name == "brokenRids":
            end = reader.text.index("]", reader.at)
            inside = reader.text[reader.at : end].strip().removeprefix("[")
            sections[name] = [one.strip().strip('"') for one in inside.split(",") if one.strip()]
            reader.at = end + 1
        else:
            sections[name] = reader.parse_value()
        while reader.peek() == ",":
            reader.at += 1
    return sections, records


def extract_body(record: dict[str, object]) -> dict[str, object] | bytes:
    """What the body of a record must hold."""
    if record.get("@type") == "b":
        return base64.b64decode(str(record["value"]))
    if record.get("@type") == "f":
        return str(record["value"]).encode()
    return {key: value for key, value in record.items() if key not in ("@type", "@rid", "@version")}


RECORD = (
    '{"@type":"d","@rid":"#14:0","@version":2,"@class":"A","@fieldTypes":"a=l","a":1,"t":"\\u00e9\\"x\\ud83d\\ude00é",'
    '"e":{"@type":"d","@version":0,"@fieldTypes":"x=l","x":[-1.5e+3,true,null,{}],"@fieldTypes":"x=l,y=s","y":1},'
    '"@fieldTypes":"a=l,b=e"}'
)


def normalize_document(value: object) -> object:
    """What a document says, whatever empty entries its @fieldTypes have."""
    if isinstance(value, JsonPairs):
        named = {key: normalize_document(item) for key, item in value}
        types = named.get("@fieldTypes")
        return named | {"@fieldTypes": [*filter(None, types.split(","))] if isinstance(types, str) else types}
    return [normalize_document(item) for item in value] if isinstance(value, list) else value
