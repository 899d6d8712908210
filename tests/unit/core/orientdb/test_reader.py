"""The export reader, compared with a simple reference parser on generated, truncated and real files."""

import gzip
import json
import os
import random
import tracemalloc
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dev.harness.paths import EXAMPLES, SMALL_EXPORTS, WORLD
from quiesce.errors import FileUnusable, MalformedExport, NotAnExport, OrientDbBackupFile, QuiesceError, TruncatedExport
from quiesce_core.orientdb.reader import ExportReader
from tests.support.core.reference_parser import assert_same_as_reference, read_sections_and_records
from tests.support.sampling import choose_seeds, examples, sample

# --- files as an engine might write them

names = st.text(st.characters(exclude_characters='=,"\\@', exclude_categories=["Cs"]), min_size=1, max_size=6)
texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=12) | st.sampled_from(
    ["#12:3", '},,{"@type":"d","@rid":"#1:1"', "\\", '"', "@home", "]}", "\u2028\U0001f600", "\b\f\x7f", '{"@type":"d"']
)
numbers = st.sampled_from(
    ["0", "-0.0", "1.0E300", "4.9E-324", "1E+400", "123456789012345678901234567890", "3.10", "NaN"]
)
scalars = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**70), 2**70), texts, numbers.map(lambda text: ("raw", text))
)
types = st.lists(st.tuples(names, st.sampled_from("lfdsbctxnzge")), max_size=3, unique_by=lambda pair: pair[0])


@st.composite
def documents(draw: st.DrawFn, values: st.SearchStrategy[object], *, embedded: bool) -> list[tuple[str, object]]:
    """A document as a list of keys and values: @-keys in the usual places or anywhere, @fieldTypes up to twice."""
    fields = list(draw(st.dictionaries(names, values, max_size=4)).items())
    listed = [f"{name}={code}" for name, code in draw(types)]
    lead: list[tuple[str, object]] = [("@type", "d")]
    lead += [("@version", ("raw", "0" if embedded else str(draw(st.integers(0, 1000)))))]
    if draw(st.booleans()):
        lead.append(("@class", draw(st.sampled_from(["City", "Ünï", 'a"b']))))
    if draw(st.booleans()):
        lead.append(("@fieldTypes", ",".join(listed[: draw(st.integers(0, len(listed)))])))
    late = [("@fieldTypes", ",".join(listed))] if draw(st.booleans()) else []
    if draw(st.integers(0, 4)) == 0:
        return [lead[0], *draw(st.permutations([*lead[1:], *fields, *late]))]
    return [*lead, *fields, *late]


values = st.recursive(
    scalars,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(names, inner, max_size=3).map(lambda one: ("map", list(one.items()))),
        documents(inner, embedded=True).map(lambda one: ("map", one)),
    ),
    max_leaves=6,
)


def write(value: object, space: random.Random | None, ascii_only: bool) -> str:
    gap = (lambda: "".join(space.choices(" \t\r\n", k=space.randrange(3)))) if space else (lambda: "")
    if isinstance(value, tuple) and value[0] == "raw":
        return str(value[1])
    if isinstance(value, tuple):
        pairs = [
            gap()
            + json.dumps(key, ensure_ascii=ascii_only)
            + gap()
            + ":"
            + gap()
            + write(item, space, ascii_only)
            + gap()
            for key, item in value[1]
        ]
        return "{" + ",".join(pairs) + "}"
    if isinstance(value, list):
        return "[" + ",".join(gap() + write(item, space, ascii_only) + gap() for item in value) + "]"
    return json.dumps(value, ensure_ascii=ascii_only)


@st.composite
def exports(draw: st.DrawFn) -> str:
    space = draw(st.none() | st.randoms(use_true_random=False))
    ascii_only = draw(st.booleans())
    records = []
    for position, fields in enumerate(draw(st.lists(documents(values, embedded=False), max_size=5))):
        fields.insert(draw(st.integers(1, len(fields))) if draw(st.booleans()) else 1, ("@rid", f"#14:{position}"))
        records.append(write(("map", fields), space, ascii_only))
    separator = draw(st.sampled_from([",", ",,", "\n,,", " , "]))
    sections = [
        '"info":' + write(("map", [("exporter-version", 13), ("name", draw(texts))]), space, ascii_only),
        '"records":[' + separator.join(records) + "]",
        '"brokenRids":' + draw(st.sampled_from(["[]", "[#1:2,#3:4]", '["#1:2"]', "[ #1:2 ]"])),
        '"whatever":' + write(draw(values), space, ascii_only).replace("NaN", "0"),
    ]
    chosen = draw(st.permutations(sections))[: draw(st.integers(1, 4))]
    return draw(st.sampled_from(["", "\ufeff"])) + "{" + ",".join(chosen) + "}" + draw(st.sampled_from(["", "\n"]))


@pytest.mark.long
@settings(max_examples=examples(250), deadline=None)
@given(text=exports(), chunk_bytes=st.integers(1, 200), packed=st.booleans())
@example(text='{"whatever":-0.0}', chunk_bytes=1, packed=False)
@example(text='{"whatever":1e+3}', chunk_bytes=1, packed=True)
def test_generated_files_match_reference_parser(
    tmp_path_factory: pytest.TempPathFactory, text: str, chunk_bytes: int, packed: bool
) -> None:
    path = tmp_path_factory.getbasetemp() / "export.json"
    data = text.encode()
    path.write_bytes(gzip.compress(data, 1) if packed else data)
    assert_same_as_reference(path, text, chunk_bytes)


@pytest.mark.parametrize("chunk_bytes", [1, 3, 64, 4096, 1 << 20])
def test_chunk_size_does_not_change_result(chunk_bytes: int) -> None:
    path = EXAMPLES / "orient-3.2-template.json"
    assert_same_as_reference(path, path.read_text(), chunk_bytes)


def test_real_files_match_reference_parser() -> None:
    for path in SMALL_EXPORTS:
        data = path.read_bytes()
        text = (gzip.decompress(data) if path.suffix == ".gz" else data).decode()
        assert_same_as_reference(path, text)


def test_types_of_a_field_without_a_name_are_not_lost(tmp_path: Path) -> None:
    path = tmp_path / "odd.json"
    text = '{"records":[{"@rid":"#1:1","@fieldTypes":"x,,=l","":1,"x":1,"@fieldTypes":"x=l"}]}'
    path.write_text(text)
    assert_same_as_reference(path, text)


def test_world_export_has_expected_records_per_cluster() -> None:
    _, records = read_sections_and_records(WORLD)
    assert len(records) == 79_508
    # 3 of them are the engine's own.
    assert Counter(one.cluster for one in records) == {
        0: 3, 3: 20, 4: 4, 5: 3, 6: 3, 16: 126, 17: 126, 18: 17_003, 19: 17_003, 20: 3_942, 21: 3_942,
        24: 17_003, 25: 17_003, 26: 1_664, 27: 1_663,
    }  # fmt: skip
    andorra = next(one for one in records if one[:2] == (16, 0))
    assert andorra.version == 3
    assert andorra.body == (
        b'{"@class":"Country","name":"Andorra","iso":"AD","iso3":"AND","population":77006,"areakm2":468,'
        b'"languages":["ca"],"names":{"currency":"Euro","phone":"376","tld":".ad"},'
        b'"neighbours":["#16:37","#17:33"],"capital":"#19:0",'
        b'"@fieldTypes":"population=l,areakm2=c,languages=e,neighbours=n,capital=x"}'
    )
    # One @fieldTypes a document, also in those that are embedded.
    city = next(one for one in records if one[:2] == (18, 0))
    assert city.body.count(b"@fieldTypes") == 2
    assert city.body.count(b'"at":{"@type":"d","@version":0,"@class":"Coordinates","lat":42.50729,') == 1


# --- truncated and malformed files


@pytest.fixture
def small(tmp_path: Path) -> tuple[Path, bytes]:
    data = (
        b'{"info":{"exporter-version":13,"x":-1.5e3},"clusters":[{"name":"a","id":14}],"records":['
        b'{"@type":"d","@rid":"#14:0","@version":1,"@class":"A","name":"\\u00e9\\"x","n":true,"m":null},,'
        b'{"@type":"b","@rid":"#14:1","@version":2,"value":"AAAA"}],"brokenRids":[#1:2],"indexes":[]}'
    )
    return tmp_path / "small.json", data


@pytest.mark.parametrize("chunk_bytes", [1, 1 << 20])
def test_truncation_at_every_byte_is_detected(small: tuple[Path, bytes], chunk_bytes: int) -> None:
    path, data = small
    for end in sample(range(len(data)), one_in=7 if chunk_bytes == 1 else 1):
        path.write_bytes(data[:end])
        with pytest.raises(TruncatedExport) as caught:
            read_sections_and_records(path, chunk_bytes)
        assert caught.value.fields["byte"] == str(end)
        # The error identifies the truncated record if its id is complete.
        inside = data.index(b"#14:1") + 6 <= end < data.index(b"]", data.index(b"#14:1"))
        assert ("record #14:1" in str(caught.value)) == inside
    path.write_bytes(data)
    assert len(read_sections_and_records(path, chunk_bytes)[1]) == 2


def test_gzip_truncation_at_every_byte_is_detected(small: tuple[Path, bytes]) -> None:
    path, data = small
    packed = gzip.compress(data, mtime=0)
    for end in range(2, len(packed)):
        path.write_bytes(packed[:end])
        with pytest.raises(TruncatedExport):
            read_sections_and_records(path)


def test_corrupt_gzip_is_rejected(small: tuple[Path, bytes]) -> None:
    path, data = small
    packed = bytearray(gzip.compress(data))
    packed[-6] ^= 1
    path.write_bytes(packed)
    with pytest.raises(MalformedExport, match="gzip data is damaged"):
        read_sections_and_records(path)


def test_concatenated_and_padded_gzip_is_read(small: tuple[Path, bytes]) -> None:
    path, data = small
    path.write_bytes(gzip.compress(data[:50]) + gzip.compress(data[50:]) + bytes(20))
    assert len(read_sections_and_records(path)[1]) == 2


@pytest.mark.parametrize(
    ("text", "section", "byte", "says"),
    [
        ('{"info":{"a":x}}', "info", 13, "expecting value"),
        ('{"info":{},"info":{}}', "(after info)", 17, "twice"),
        ('{"info":{}} x', "(end)", 12, "unexpected data after the end"),
        ('{"info":{} "schema":{}}', "(after info)", 11, "comma"),
        ('{"records":[{"@type":"d","@rid":"#1:2"} {"@type":"d","@rid":"#1:3"}]}', "records", 40, "comma"),
        ('{"records":[{"@type":"d","@version":1}]}', "records", 12, "no @rid"),
        ('{"records":[{"@type":"d","@rid":"#99999:2"}]}', "records", 12, "out of range"),
        ('{"records":[{"@type":"q","@rid":"#9:2"}]}', "records", 12, "unknown type 'q'"),
        ('{"records":[{"@type":"b","@rid":"#9:2","value":"A"}]}', "records", 12, "base64"),
        ('{"records":[{"@type":"d","@rid":"#9:2","@version":1,"a":01}]}', "records", 57, "delimiter"),
        ('{"records":[{"@type":"d","@rid":"#9:2","@version":1.5,"a":1}]}', "records", 12, "must be an integer"),
        ('{"records":[{"@type":"d","@rid":"#9:2","@version":1,"a":"\\ud800"}]}', "records", 12, "#9:2"),
        ('{"records":[{"@type":"d","@rid":"#9:2","@class":7}]}', "records", 12, "@class"),
        ('{"records":[{"@type":"d","@version":1, "@rid" : "#9:2","a":tru}]}', "records", 59, "record #9:2: expecting"),
        ('{"records":[{"@type":"d","@rid":"#9:2"}{"@rid":"#9:3"}]}', "records", 39, "record #9:3: expected a comma"),
        ('{"records":[{"@rid":"#9:2","e":{"@fieldTypes":1}}]}', "records", 12,
         "record #9:2: @fieldTypes must be a string"),
        ('{"records":[7]}', "records", 12, "expected a record"),
        ('{"records":{}}', "records", 11, "list of records"),
    ],
)  # fmt: skip
def test_syntax_error_names_cause_and_offset(tmp_path: Path, text: str, section: str, byte: int, says: str) -> None:
    path = tmp_path / "bad.json"
    path.write_text(text)
    with pytest.raises(MalformedExport, match=says) as caught:
        read_sections_and_records(path)
    assert caught.value.fields["section"] == section
    assert caught.value.fields["byte"] == str(byte)


def test_backup_of_orientdb_gets_the_steps_to_convert_it(tmp_path: Path) -> None:
    path = tmp_path / "backup.zip"
    path.write_bytes(b"PK\x03\x04\xff")
    with pytest.raises(OrientDbBackupFile, match=f"RESTORE DATABASE {path}"):
        read_sections_and_records(path)


@pytest.mark.parametrize("text", ["name,born\nAda,1815\n", "PK,Price\n1,2\n", "[]"])
def test_other_file_format_is_not_called_a_damaged_export(tmp_path: Path, text: str) -> None:
    path = tmp_path / "people.csv"
    path.write_text(text)
    with pytest.raises(NotAnExport, match="To load CSV"):
        read_sections_and_records(path)


def test_malformed_record_can_be_skipped(tmp_path: Path) -> None:
    path = tmp_path / "bad.json"
    path.write_text('{"records":[{"@rid":"#9:1"},{"@rid":"#9:2","@class":7},{"@version":1},,{"@rid":"#9:3"}]}')
    refused: list[tuple[int, str, str]] = []
    with ExportReader(path, on_malformed=lambda byte, rid, error: refused.append((byte, rid, str(error)))) as reader:
        records = [one for part in reader if isinstance(part, list) for one in part]
    assert [one.position for one in records] == [1, 3]
    no_id = "a record has no @rid (import with --merge to assign a new id)"
    assert refused == [(28, "#9:2", "@class must be a string, not 7"), (55, "", no_id)]


def test_invalid_utf8_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "bad.json"
    path.write_bytes(b'{"records":[{"@type":"d","@rid":"#9:2","@version":1,"a":"\xff"}]}')
    with pytest.raises(MalformedExport, match="utf-8"):
        read_sections_and_records(path)


def test_deep_nesting_raises_error_without_crash(tmp_path: Path) -> None:
    path = tmp_path / "deep.json"
    path.write_text('{"records":[{"@type":"d","@rid":"#9:2","@version":1,"a":' + "[" * 100_000 + "]" * 100_000 + "}]}")
    with pytest.raises(MalformedExport, match="nested too deeply"):
        read_sections_and_records(path)


@pytest.mark.parametrize("depth", [100, 200, 201, 300, 500, 900, 2_000])
@pytest.mark.parametrize("brackets", ["[]", '{"a":}'])
def test_any_depth_is_read_or_refused(tmp_path: Path, depth: int, brackets: str) -> None:
    path = tmp_path / "deep.json"
    value = brackets[:-1] * depth + "1" + brackets[-1] * depth
    path.write_text('{"records":[{"@type":"d","@rid":"#9:2","@version":1,"a":' + value + "}]}")
    try:
        [record] = read_sections_and_records(path)[1]
    except QuiesceError as error:
        if not isinstance(error, MalformedExport | NotAnExport | OrientDbBackupFile):
            raise
        refused = True
    else:
        refused = False
        assert record.body.decode() == f'{{"a":{value}}}'
    assert not refused or depth > 200


def test_unterminated_value_hits_size_limit(tmp_path: Path) -> None:
    path = tmp_path / "long.json"
    path.write_text('{"info":{"a":"' + "x" * 10_000)
    with (
        pytest.raises(FileUnusable, match="larger than 1000"),
        ExportReader(path, chunk_bytes=64, value_bytes=1000) as r,
    ):
        list(r)


def test_unreadable_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(FileUnusable, match="No such file"):
        ExportReader(tmp_path / "absent")
    with pytest.raises(FileUnusable, match="not a regular file"):
        ExportReader(tmp_path)


DAMAGES = int(os.environ.get("READER_DAMAGES", "600"))
BASE = (
    b'{"info":{"exporter-version":13,"x":-1.5e3},"clusters":[{"name":"a","id":14}],"records":['
    b'{"@type":"d","@rid":"#14:0","@version":1,"@class":"A","@fieldTypes":"b=l","a":[1,{"@type":"d","@version":0,'
    b'"@fieldTypes":"x=l","x":1,"@fieldTypes":"x=l"}],"b":7,"t":"\\u00e9\\"\xc3\xa9","@fieldTypes":"b=l,c=e"},,'
    b'{ "@rid" : "#14:1", "n": NaN, "@type":"d", "d": -0.0 },{"@type":"b","@rid":"#14:2","@version":2,"value":"AAAA"}'
    b'],"brokenRids":[#1:2],"indexes":[],"more":{"k":[true,false,null]}}'
)
PIECES = [
    *(bytes([one]) for one in b'"{}[]:,\\@#=-+.eE01 \n\t\x00\xff'), b"", b"", b"\xc3\xa9", b"null", b"NaN", b"\\ud800",
    b'"@rid":"#1:1",', b'"@type":"d",', b",,", b'"', b"}",
]  # fmt: skip


def corrupt_randomly(dice: random.Random) -> bytes:
    data = bytearray(BASE)
    for _ in range(dice.randrange(1, 4)):
        at = dice.randrange(len(data))
        end = dice.choice([0, 1, 1, 2, dice.randrange(40)])
        if dice.random() < 0.1:
            start = dice.randrange(len(data))
            data[at:at] = data[start : start + dice.randrange(60)]
        else:
            data[at : at + end] = dice.choice(PIECES)
    return bytes(data)


def get_read_error(path: Path, chunk_bytes: int) -> QuiesceError | None:
    """Return the error that rejects a damaged file, or None if the file is readable. Other errors propagate."""
    try:
        read_sections_and_records(path, chunk_bytes)
    except QuiesceError as error:
        if not isinstance(error, MalformedExport | NotAnExport | OrientDbBackupFile | TruncatedExport):
            raise
        return error
    return None


@pytest.mark.timeout(600)
def test_corrupt_file_raises_typed_error_or_parses_correctly(tmp_path: Path) -> None:
    path = tmp_path / "damaged.json"
    read = 0
    for seed in choose_seeds(DAMAGES):
        dice = random.Random(seed)
        data = corrupt_randomly(dice)
        path.write_bytes(gzip.compress(data, 1) if dice.random() < 0.1 else data)
        chunk_bytes = dice.choice([1, 16, 1 << 20])
        refused = get_read_error(path, chunk_bytes)
        if refused is not None:
            assert isinstance(refused, NotAnExport) or int(refused.fields["byte"]) <= len(data), seed
            continue
        read += 1
        try:
            assert_same_as_reference(path, data.decode(), chunk_bytes)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {data!r}") from error
    # Ensure that enough files were readable for the comparison to be meaningful.
    assert read > DAMAGES // 50


@pytest.mark.timeout(600)
def test_truncated_real_file_is_rejected(tmp_path: Path) -> None:
    data = (EXAMPLES / "orient-3.2-template.json").read_bytes().rstrip()
    path = tmp_path / "cut.json"
    every = 1 if DAMAGES >= 10_000 else 97
    for end in range(0, len(data), every):
        path.write_bytes(data[:end])
        with pytest.raises(TruncatedExport) as caught:
            read_sections_and_records(path)
        assert caught.value.fields["byte"] == str(end)


@pytest.mark.extended
def test_memory_is_bounded_by_the_largest_value(tmp_path: Path) -> None:
    path = tmp_path / "large.json"
    record = b'{"@type":"d","@rid":"#14:%d","@version":1,"t":"%b"}'
    with path.open("wb") as file:
        file.write(b'{"records":[')
        for position in range(30_000):
            file.write((b"," if position else b"") + record % (position, b"x" * 1_000))
        file.write(b"]}")
    tracemalloc.start()
    try:
        from quiesce_core.orientdb.reader import ExportReader

        with ExportReader(path, chunk_bytes=1 << 16) as reader:
            count = sum(len(part) for part in reader if isinstance(part, list))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == 30_000
    assert peak < 4 << 20
