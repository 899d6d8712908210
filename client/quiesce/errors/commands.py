"""Errors about the options and contexts of the `quiesce` command."""

from quiesce.errors.base import QuiesceError, Status
from quiesce.errors.common import FileUnusable, InvalidRequest, NotApplied


class UnknownContext(QuiesceError, status=Status.NOT_FOUND):
    template = (
        "There is no context `{context}`. Available contexts: {known}. To add one, see `quiesce context add --help`."
    )


class ContextsFormatUnsupported(FileUnusable):
    """Another version of Quiesce wrote the contexts file, in a format that this version could misread."""

    template = (
        "The contexts file {file} has format {format}, but this version of Quiesce supports only format {supported}. "
        "The file was not changed. Upgrade Quiesce, or set XDG_CONFIG_HOME to another directory to use a separate file."
    )


class ContextOutdated(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Context `{context}` is for cluster {expected}, but the cluster at {addresses} is {actual}. Nothing was "
        "changed. If this is expected, for example after a restore, update the context with `quiesce context add "
        "{context:shell}`."
    )


class ContextRequired(NotApplied, status=Status.INVALID_ARGUMENT):
    """After `quiesce init --staging` or `--standby`, a command that makes changes did not name its cluster."""

    template = (
        "Nothing was changed, because this command can mean two clusters: the current context is `{current}`, but "
        "`quiesce init` has added the context `{added}` since. Add `--context {added:shell}` or `--context "
        "{current:shell}`. If all further commands mean `{current}`, run `quiesce context use {current:shell}`."
    )


class AmbiguousRepository(NotApplied, status=Status.INVALID_ARGUMENT):
    template = (
        "`{name}` is ambiguous: it can mean the directory {directory}, or the coordinator's repository with this name, "
        "{address}. Write `./{name}` for the directory, or `name:{name}` for the coordinator's repository."
    )


class ConfirmationRequired(NotApplied, status=Status.INVALID_ARGUMENT):
    template = (
        "{loss} Nothing was changed, because this command requires confirmation and is not running in a terminal. To "
        "confirm, add `--yes`."
    )


class InvalidOption(InvalidRequest):
    template = "`{option}` is not a valid import or export option: {detail}. Correct or remove the option."


class ExtraMissing(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "{feature} requires the Python package {package}, which cannot be imported: {detail}. Install `.[{extra}]` "
        "from your clone of Quiesce, or run `pip install {package}` in the same environment."
    )
