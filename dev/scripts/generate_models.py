"""Formats `quiesce.models`, which shows the fields of the client's results to editors, type checkers and `help`."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool

from quiesce.rpc.fields import FieldKind, ModelField, list_enum_words, list_model_fields

# The messages that methods of the client return. The messages inside them get models, too.
RESULTS = (
    "AbandonUndoResponse", "ApplyRetentionResponse", "AuditEntry", "BackupCandidate", "CollectGarbageResponse",
    "GetHistoryResponse", "ImportResponse", "JobProgress", "MemberList", "NextRun", "NodeStatus", "OtherSnapshots",
    "Policy", "PolicyChange",
    "PromoteResponse", "ReadableSnapshot", "ReleaseSpaceResponse", "RepositoryStatus", "RequestRate", "RestoreProgress",
    "SnapshotDetails", "SnapshotExplanation", "SnapshotSummary", "Token", "UnpinSnapshotResponse", "UploadResponse",
    "User", "VerifyProgress",
)  # fmt: skip
HEADER = '''"""The results of `Coordinator`, `client.admin`, `client.users` and `client.audit`.

Each is a dict whose keys are also attributes. Times are `datetime` in UTC, durations are `timedelta`, and states are
strings. A time or a part that is not set is None.
"""
# Generated from proto/. Do not edit.

from datetime import datetime, timedelta
from typing import Literal

from quiesce.records import RID
from quiesce.rpc.conversion import Model
'''
MESSAGES_FIELD = FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER
PLAIN_TYPES = {
    FieldDescriptorProto.TYPE_STRING: "str",
    FieldDescriptorProto.TYPE_BOOL: "bool",
    FieldDescriptorProto.TYPE_DOUBLE: "float",
    FieldDescriptorProto.TYPE_FLOAT: "float",
}
TYPE_BY_KIND = {
    FieldKind.TIME: "datetime",
    FieldKind.MILLISECONDS: "timedelta",
    FieldKind.MICROSECONDS: "timedelta",
    FieldKind.RECORD_ID: "RID",
}


def format_models(descriptors: FileDescriptorSet) -> str:
    """Return the module. `descriptors` must include the imported files and the comments."""
    pool = DescriptorPool()
    for file in descriptors.file:
        pool.AddSerializedFile(file.SerializeToString())
    messages: dict[str, Any] = {}
    pending = [pool.FindMessageTypeByName(f"quiesce.v1.{name}") for name in RESULTS]
    while pending:
        message = pending.pop()
        messages[message.name] = message
        fields = list_model_fields(message)
        pending += [field.descriptor.message_type for field in fields if field.kind is FieldKind.MESSAGE]
    comments = dict(list_comments(descriptors))
    modules = sorted({get_module_name(message) for message in messages.values()})
    imports = "".join(f"from quiesce.v1 import {module}\n" for module in modules)
    return HEADER + imports + "".join(format_model(messages[name], comments) for name in sorted(messages))


def get_module_name(message: Any) -> str:
    return f"{Path(message.file.name).stem}_pb2"


def list_comments(descriptors: FileDescriptorSet) -> Iterator[tuple[str, str]]:
    """Yield the full name and the comment of each definition that has a comment."""
    for file in descriptors.file:
        for location in file.source_code_info.location:
            # The path of a definition consists of pairs: the number of a list in its parent, and its index there.
            if not location.leading_comments or len(location.path) % 2 or location.path[0] != MESSAGES_FIELD:
                continue
            element: Any = file
            names = [file.package]
            for number, index in zip(location.path[::2], location.path[1::2], strict=True):
                element = getattr(element, element.DESCRIPTOR.fields_by_number[number].name)[index]
                names.append(element.name)
            yield ".".join(names), " ".join(location.leading_comments.split())


def format_model(message: Any, comments: dict[str, str]) -> str:
    fields = list(list_model_fields(message))
    names = [field.name for field in fields]
    if taken := {name for name in names if names.count(name) > 1 or hasattr(dict, name)}:
        raise ValueError(
            f"{message.name} cannot have the attributes {taken}. Rename them in client/quiesce/rpc/fields.py"
        )
    source = get_module_name(message) + message.full_name.removeprefix("quiesce.v1")
    summary = remove_units(comments.get(message.full_name, "")) or f"The model of the message {message.name}."
    lines = [f"\n\nclass {message.name}(Model[{source}], message={source}):"]
    lines += [wrap(f'"""{summary}', 4, 4), "", "    Attributes:"]
    for field in fields:
        comment = remove_units(comments.get(field.descriptor.full_name, ""))
        if field.kind is FieldKind.TIME:
            comment = re.sub(r"\b0\b", "None", comment)
        lines.append(wrap(f"{field.name}: ``{format_type(field)}``. {comment}", 8, 12))
    lines += ['    """', ""]
    lines += [f"    {field.name}: {format_type(field)}" for field in fields]
    return "\n".join(lines) + "\n"


def wrap(text: str, first_indent: int, indent: int) -> str:
    return textwrap.fill(text, 120, initial_indent=" " * first_indent, subsequent_indent=" " * indent)


def remove_units(comment: str) -> str:
    """Adapt a comment of the protocol to a model, which has no milliseconds."""
    comment = re.sub(r"(In |(The times|Times) are (in )?|^)Unix milliseconds\.", "", comment)
    comment = re.sub(r",? in (Unix milli|milli|micro)seconds|_ms\b", "", comment)
    comment = comment.replace("these Unix milliseconds", "this time")
    return re.sub("Unix milliseconds|Milliseconds", "The time", comment).strip()


def format_type(field: ModelField) -> str:
    descriptor = field.descriptor
    match field.kind:
        case FieldKind.MAP:
            key, value = map(format_type, list_model_fields(descriptor.message_type))
            return f"dict[{key}, {value}]".replace(" | None", "")
        case FieldKind.MESSAGE:
            name = str(descriptor.message_type.name)
        case FieldKind.ENUM:
            name = f"Literal{list(list_enum_words(descriptor.enum_type).values())}"
        case FieldKind.PLAIN:
            name = PLAIN_TYPES.get(descriptor.type, "int")
        case _:
            name = TYPE_BY_KIND.get(field.kind, "str")
    if descriptor.is_repeated:
        return f"list[{name}]"
    return f"{name} | None" if descriptor.has_presence or field.kind is FieldKind.TIME else name
