"""Requirements that every error class must meet."""

import ast
import builtins
import copy
import pickle
import re
import string
from pathlib import Path

import pytest

import quiesce
from dev.harness.paths import PACKAGE_DIRECTORIES
from quiesce import errors
from quiesce.errors import (
    ExitCode,
    NodesDiverged,
    NoSpaceOnDevice,
    NotApplied,
    QuiesceError,
    Scope,
    StaleVersion,
    Unavailable,
    UnknownNode,
    build_error_from_reason,
    list_error_classes,
)

# The remedy for these errors is obvious, or it depends on the cause, so that each use states it in a field.
EXPLAINED_BY_CALLER = {
    "FileUnusable",
    "InvalidConfiguration",
    "InvalidDocument",
    "InvalidRequest",
    "InvalidSchemaChange",
    "InvalidStatement",
    "NotApplied",
    "ObjectArchived",
    "ProxyLimitExceeded",
    "ProxyRefused",
    "QuiesceError",
    "RepositoryMissing",
    "RepositoryUnreachable",
    "RepositoryUnusable",
    "StatementNotSupported",
    "UnfitValue",
    "UnknownRecord",
    "UnrecognizedError",
    "UntrustedCertificate",
}


def field_names(error: type[QuiesceError]) -> list[str]:
    return [name for _, name, _, _ in string.Formatter().parse(error.template) if name]


def test_each_class_catches_the_error_of_its_name() -> None:
    for name, value in vars(errors).items():
        if isinstance(value, type) and issubclass(value, QuiesceError):
            received = build_error_from_reason(value.reason, {})
            assert type(received) is value, name
            assert str(value()) == str(received)


def test_documented_errors_can_be_caught_by_name() -> None:
    package = Path(quiesce.__file__).parent
    sources = [path.read_text() for folder in ("client", "records") for path in (package / folder).rglob("*.py")]
    sections = "\n".join(re.findall(r'Raises:\n(.*?)(?:\n\n|""")', "".join(sources), re.DOTALL))
    listed = re.findall(r"^ +((?:[A-Z]\w+,\s+)*[A-Z]\w+):", sections, re.MULTILINE)
    names = set(re.findall(r"\w+", " ".join(listed)))
    names |= set(re.findall(r"\w+", sections)) & {kind.name for kind in list_error_classes()}
    assert "SnapshotPinned" in names
    # ViewNeeded never leaves the client.
    assert names - vars(errors).keys() - vars(builtins).keys() == {"ViewNeeded"}


def test_the_exit_code_follows_from_the_status_unless_stated() -> None:
    assert UnknownNode.exit_code == ExitCode.NOT_FOUND
    assert NodesDiverged.exit_code == ExitCode.ATTENTION
    # It inherits from an error with another code.
    assert NoSpaceOnDevice.exit_code == ExitCode.LIMIT


def test_no_exit_code_looks_like_a_signal() -> None:
    assert max(ExitCode) < 126


def test_every_use_of_an_error_passes_its_fields() -> None:
    """A missing field would be shown as "unknown". mypy cannot check this, because only the template names them."""
    classes = {error_class.name: error_class for error_class in list_error_classes()}
    faults = []
    for path in (path for directory in PACKAGE_DIRECTORIES for path in directory.rglob("*.py")):
        source = path.read_text()
        if "errors" not in source:
            continue
        for call in ast.walk(ast.parse(source)):
            if not isinstance(call, ast.Call):
                continue
            # The callee is `UnknownUser` or `errors.UnknownUser`.
            is_qualified = isinstance(call.func, ast.Attribute) and getattr(call.func.value, "id", "") == "errors"
            error_class = classes.get(getattr(call.func, "attr" if is_qualified else "id", ""))
            passed = {keyword.arg for keyword in call.keywords}
            # `None` stands for `**fields`.
            if error_class is not None and None not in passed:
                missing = set(field_names(error_class)) - passed
                if missing or call.args:
                    faults.append(f"{path}:{call.lineno}: {error_class.name} lacks {sorted(missing)}")
    assert faults == []


def test_every_error_has_a_remedy() -> None:
    """A message has a second sentence that says what to do, unless the caller supplies that in a field."""
    for error_class in list_error_classes():
        has_second_sentence = re.search(r"[.?}]\"? [A-Z{]", error_class.template)
        assert has_second_sentence or error_class.name in EXPLAINED_BY_CALLER, error_class.name


def test_error_round_trips_over_the_wire() -> None:
    for error in list_error_classes():
        sent = error(**{name: f"the {name}" for name in field_names(error)})
        arrived = build_error_from_reason(sent.reason, sent.fields)
        assert type(arrived) is error
        assert arrived.fields == sent.fields
        assert str(arrived) == str(sent)
        assert not re.search(r"[{}<>]", str(arrived)), "a field was left unfilled"


def test_reason_is_the_name_in_capitals() -> None:
    assert StaleVersion.reason == "STALE_VERSION"
    assert QuiesceError.reason == "QUIESCE_ERROR"


def test_a_missing_field_is_shown_and_does_not_hide_the_error() -> None:
    assert "at version unknown" in str(StaleVersion(rid="#9:1", expected=3))


def test_unknown_reason_keeps_the_message_of_the_server() -> None:
    message = "The moon is {full}. Wait for a week."
    error = errors.build_error_from_reason("MOON_IN_THE_WAY", {"phase": "full"}, message=message)
    for seen in (error, error.with_fields()):
        assert (str(seen), seen.reason, seen.fields["phase"]) == (message, "MOON_IN_THE_WAY", "full")


def test_only_unapplied_errors_are_retryable() -> None:
    retryable = {error.name for error in list_error_classes() if error.retryable}
    assert Unavailable.__name__ in retryable
    assert not retryable & {"DeadlineExceeded", "OutcomeUnknown", "StaleVersion", "LeaseLost", "QuiesceError"}


def test_only_node_scoped_errors_stop_node() -> None:
    about_nodes = {error.name for error in list_error_classes() if error.scope is Scope.NODE}
    assert {"DamagedStore", "DamagedLog", "DiskFailed", "NoSpaceOnDevice"} <= about_nodes
    assert not about_nodes & {"InvalidRequest", "StaleVersion", "UnknownDatabase", "DuplicateKey"}


class OutOfStock(NotApplied):
    """An application's own error, with its own constructor."""

    def __init__(self, product: str) -> None:
        super().__init__(detail=f"{product} is out of stock")


def build_all_errors() -> list[QuiesceError]:
    return [kind(**{name: f"the {name}" for name in field_names(kind)}) for kind in list_error_classes()]


def pickle_and_load(error: QuiesceError) -> object:
    return pickle.loads(pickle.dumps(error))  # noqa: S301


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, pickle_and_load])
def test_every_error_can_be_copied_and_pickled(duplicate) -> None:
    from_newer_server = build_error_from_reason("MOON_IN_THE_WAY", {}, retryable=True)
    for error in [*build_all_errors(), from_newer_server, OutOfStock("tea")]:
        error.add_note("while loading line 7")
        copied = duplicate(error)
        assert type(copied) is type(error)
        assert (copied.reason, copied.fields, copied.retryable) == (error.reason, error.fields, error.retryable)
        assert (str(copied), copied.__notes__) == (str(error), ["while loading line 7"])


def test_every_error_has_its_own_message() -> None:
    assert [kind.name for kind in list_error_classes() if "template" not in vars(kind)] == []
