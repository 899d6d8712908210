"""The YAML form of policies, which `quiesce policies apply` reads, and `quiesce policies --output yaml` prints.

The keys are the fields of `PolicySpec`, so a new setting needs no code here. Durations and rates are written with
their units instead of as numbers. This module only converts: the coordinator decides which policies are valid.
"""

import difflib
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from quiesce.client.coordinator.policies import SETTING_PATHS
from quiesce.errors import FileUnusable, InvalidRequest
from quiesce.rpc.conversion import to_enum_value
from quiesce.rpc.fields import FieldKind, classify_field, get_enum_word, list_enum_words
from quiesce.text import (
    format_exact_duration,
    format_exact_size,
    parse_duration_ms,
    parse_rate_bytes,
    parse_retention_ms,
)
from quiesce.v1.policies_pb2 import Policy, PolicySpec
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.options import parse_count

# Enough for the maximum number of policies. The limit matters if the path is a device with endless output.
_MAX_FILE_BYTES = 4 << 20
# The printed form includes the state of each policy, which a file cannot set.
_STATUS_KEY = "status"
_NULL_TAG = "tag:yaml.org,2002:null"
_PARSERS = {"rate_limit": parse_rate_bytes, "continuous_ms": parse_retention_ms, "within_ms": parse_retention_ms}


@dataclass(frozen=True, slots=True)
class PolicyInFile:
    """A policy's settings, and the line at which they begin, counted from 1."""

    spec: PolicySpec
    line: int


class _Mistake(Exception):
    """A mistake in the file. `path` leads to it, such as `retention.daily`."""

    def __init__(self, node: yaml.Node, path: str, problem: str) -> None:
        location = f"line {node.start_mark.line + 1}"
        super().__init__(f"{location}, `{path}`: {problem}" if path else f"{location}: {problem}")


def read_policy_file(path: Path) -> list[PolicyInFile]:
    """Read the policies in a file, or on standard input if the path is `-`.

    Each YAML document is either a single policy, or a list of them under the key `policies`.

    Raises:
        FileUnusable: the file cannot be read or contains a mistake. The error names the line and the key.
    """
    try:
        with sys.stdin.buffer if str(path) == "-" else path.open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise FileUnusable(
                file=describe_file(path), detail=f"it is larger than {format_exact_size(_MAX_FILE_BYTES)}"
            )
        # Use the syntax tree, because it has line numbers, and does not turn a name such as `no` into a boolean.
        documents = [node for node in yaml.compose_all(content, yaml.SafeLoader) if node.tag != _NULL_TAG]
        if not documents:
            raise FileUnusable(file=describe_file(path), detail="it is empty. It must begin with `policies:`")
        return [_read_policy(node) for document in documents for node in _list_policy_nodes(document)]
    except OSError as error:
        detail = error.strerror or str(error)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        detail = f"line {line}: this is not valid YAML ({error.problem}). Note that a cron expression needs quotes"
    except yaml.YAMLError, RecursionError:
        detail = "it is not a YAML file"
    except _Mistake as mistake:
        detail = str(mistake)
    raise FileUnusable(file=describe_file(path), detail=detail)


def describe_file(path: Path) -> str:
    """Return the name of a policy file for messages."""
    return "The standard input" if str(path) == "-" else str(path)


def _list_policy_nodes(document: yaml.Node) -> list[yaml.Node]:
    entries = _read_mapping(document, "")
    if "policies" not in entries:
        return [document]
    for key, (key_node, _) in entries.items():
        if key != "policies":
            raise _Mistake(key_node, key, "only the key `policies` is allowed at this level")
    return _read_list(entries["policies"][1], "policies")


def _read_policy(node: yaml.Node) -> PolicyInFile:
    spec = PolicySpec()
    _fill_message(spec, node, "")
    if not spec.name:
        raise _Mistake(node, "", "the policy has no `name`")
    return PolicyInFile(spec, node.start_mark.line + 1)


def _read_mapping(node: yaml.Node, path: str) -> dict[str, tuple[yaml.Node, yaml.Node]]:
    """Return the key node and the value node of each entry, including the entries that `<<` merges in."""
    if not isinstance(node, yaml.MappingNode):
        raise _Mistake(node, path, "expected lines of the form `key: value`")
    entries: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    for key_node, value_node in node.value:
        if not isinstance(key_node, yaml.ScalarNode):
            raise _Mistake(key_node, path, "a key must be a word")
        if key_node.value in entries:
            raise _Mistake(key_node, _join_path(path, key_node.value), "this key occurs twice")
        entries[key_node.value] = key_node, value_node
    if merge := entries.pop("<<", None):
        return _read_mapping(merge[1], path) | entries
    return entries


def _read_list(node: yaml.Node, path: str) -> list[yaml.Node]:
    if not isinstance(node, yaml.SequenceNode):
        raise _Mistake(node, path, "expected a list. Write it as [a, b], or begin each item with `- `")
    return list(node.value)


def _join_path(parent: str, key: str) -> str:
    return f"{parent}.{key}" if parent else key


def _get_key(field: Any) -> str:
    return str(field.name).removesuffix("_ms")


def _fill_message(message: Any, node: yaml.Node, parent_path: str) -> None:
    """Set the fields of a protobuf message from a YAML mapping."""
    fields = {_get_key(field): field for field in message.DESCRIPTOR.fields}
    for key, (key_node, value_node) in _read_mapping(node, parent_path).items():
        path = _join_path(parent_path, key)
        if path == _STATUS_KEY:
            continue
        if key not in fields:
            raise _Mistake(key_node, path, f"there is no such setting. {_suggest_key(key, list(fields))}")
        if value_node.tag == _NULL_TAG:
            continue
        field = fields[key]
        if field.containing_oneof and (other := message.WhichOneof(field.containing_oneof.name)):
            raise _Mistake(key_node, path, f"specify either `{other.removesuffix('_ms')}` or `{key}`, not both")
        _fill_field(message, field, value_node, path)


def _fill_field(message: Any, field: Any, node: yaml.Node, path: str) -> None:
    target = getattr(message, field.name)
    if field.is_repeated:
        for item in _read_list(node, path):
            if field.message_type is None:
                target.append(_parse_value(field, item, path))
            else:
                _fill_message(target.add(), item, path)
    elif field.message_type is not None:
        target.SetInParent()
        _fill_message(target, node, path)
    else:
        setattr(message, field.name, _parse_value(field, node, path))


def _suggest_key(key: str, known_keys: list[str]) -> str:
    if key == "paused":
        return "A file cannot pause a policy. See --pause in `quiesce policies update --help`"
    # People try the names of the command's options first.
    if option_path := SETTING_PATHS.get(key.replace("-", "_")):
        return f"In a file, it is `{option_path.removesuffix('_ms')}`"
    if matches := difflib.get_close_matches(key, known_keys, n=1):
        return f"Did you mean `{matches[0]}`? The valid keys are {', '.join(known_keys)}"
    return f"The valid keys are {', '.join(known_keys)}"


def _parse_value(field: Any, node: yaml.Node, path: str) -> object:
    if not isinstance(node, yaml.ScalarNode):
        raise _Mistake(node, path, "expected a single value")
    text = str(node.value)
    kind = classify_field(field)
    try:
        if field.name in _PARSERS:
            return _PARSERS[field.name](text)
        if kind is FieldKind.MILLISECONDS:
            return parse_duration_ms(text)
        if kind is FieldKind.ENUM:
            return to_enum_value(path, field.enum_type, text)
        if field.type == field.TYPE_STRING:
            # YAML's escapes can produce a lone surrogate, which is not text.
            return text.encode().decode()
        return parse_count(text)
    except ValueError as error:
        raise _Mistake(node, path, str(error)) from None
    except InvalidRequest:
        words = (word for number, word in list_enum_words(field.enum_type).items() if number)
        raise _Mistake(node, path, f"`{text}` is not one of {', '.join(words)}") from None


def to_file_form(policy: Policy) -> dict[str, object]:
    """Return a policy's settings as a file contains them, followed by its state."""
    status = to_json_form(policy)
    del status["spec"]
    return {**_convert_message(policy.spec), _STATUS_KEY: status}


def _convert_message(message: Any) -> dict[str, object]:
    form: dict[str, object] = {}
    for field, value in message.ListFields():
        if field.is_repeated:
            form[_get_key(field)] = [_convert_value(field, item) for item in value]
        else:
            form[_get_key(field)] = _convert_value(field, value)
    return form


def _convert_value(field: Any, value: Any) -> object:
    kind = classify_field(field)
    if kind is FieldKind.MESSAGE:
        return _convert_message(value)
    if kind is FieldKind.MILLISECONDS:
        return format_exact_duration(value).replace(" ", "")
    if kind is FieldKind.ENUM:
        return get_enum_word(field.enum_type, value)
    return format_exact_size(value) if _PARSERS.get(field.name) is parse_rate_bytes else value


def format_differences(old: PolicySpec | None, new: PolicySpec) -> Iterator[str]:
    """Yield the lines of a policy's settings, with `-` before removed lines and `+` before added ones."""

    def list_lines(spec: PolicySpec | None) -> list[str]:
        if spec is None:
            return []
        return yaml.safe_dump(_convert_message(spec), sort_keys=False, width=sys.maxsize).splitlines()

    # Lines that begin with `?` only point at the characters that differ.
    return (line for line in difflib.ndiff(list_lines(old), list_lines(new)) if not line.startswith("?"))
