"""Errors about users, tokens and rights."""

from quiesce.errors import (
    AuditLogChanged,
    LogInFailed,
    NotApplied,
    PlainTextRefused,
    SecretWithoutTls,
    Status,
    TooManyLogIns,
    UnknownToken,
    UnknownUser,
    UserExists,
)
from quiesce.reasons.declaration import row


@row(
    SecretWithoutTls,
    Status.INVALID_ARGUMENT,
    message="A {secret} is never sent without TLS.",
    remedy="Give the certificate of the cluster's authority: `ca=` in a program, or QUIESCE_CA. A cluster without TLS "
    "has no users: then give no {secret}, and unset QUIESCE_TOKEN.",
)
def secret_without_tls(*, secret: object) -> None: ...


@row(
    PlainTextRefused,
    Status.INVALID_ARGUMENT,
    message="{address} may be another machine, and the connection would not be encrypted.",
    remedy="Give the certificate of the cluster's authority: `ca=` in a program, QUIESCE_CA for a command, "
    "`certificates` for a daemon. If the cluster has no TLS: `insecure=True` in a program, "
    "QUIESCE_INSECURE=true for a command, `insecure` for a daemon.",
)
def plain_text_refused(*, address: object) -> None: ...


@row(
    LogInFailed,
    Status.UNAUTHENTICATED,
    message="User `{user}` does not exist, is locked, or has another password.",
    remedy="Check the name and the password, or ask an administrator.",
)
def log_in_failed(*, user: object) -> None: ...


@row(
    TooManyLogIns,
    Status.RESOURCE_EXHAUSTED,
    retryable=True,
    message="Too many attempts to log in, for this user or at the same time.",
    remedy="Try again after {retry_ms} ms.",
)
def too_many_log_ins(*, retry_ms: object) -> None: ...


@row(UnknownUser, Status.NOT_FOUND, message="There is no user `{user}`.", remedy="`quiesce users` lists them.")
def unknown_user(*, user: object) -> None: ...


@row(
    UnknownToken,
    Status.NOT_FOUND,
    message="User `{user}` has no token `{token}`, or several that begin so.",
    remedy="`quiesce users tokens` lists them.",
)
def unknown_token(*, user: object, token: object) -> None: ...


@row(
    NotApplied,
    Status.NOT_FOUND,
    message="{count} tokens that you may revoke have an id that begins with `{token}`.",
    remedy="`quiesce users tokens` lists them.",
)
def unknown_token_id(*, count: object, token: object) -> None: ...


@row(
    UserExists,
    Status.ALREADY_EXISTS,
    message="User `{user}` already exists.",
    remedy="To change it, see `quiesce users update --help`.",
)
def user_exists(*, user: object) -> None: ...


@row(
    AuditLogChanged,
    Status.DATA_LOSS,
    message="The audit log was changed: {detail}.",
    remedy="Compare it with an earlier export, and with the logs of the daemons.",
)
def audit_log_changed(*, detail: object) -> None: ...


@row(
    NotApplied,
    Status.ABORTED,
    retryable=True,
    message="User `{user}` was changed by another request at the same time.",
    remedy="Try again.",
)
def user_changed(*, user: object) -> None: ...
