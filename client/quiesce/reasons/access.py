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
from quiesce.reasons.declaration import define_error


@define_error(
    SecretWithoutTls,
    Status.INVALID_ARGUMENT,
    message="Refusing to send a {secret} without TLS.",
    remedy="To enable TLS, specify the cluster's CA certificate with QUIESCE_CA, or with `ca=` in Python. If the "
    "cluster does not use TLS, it needs no login, so omit the {secret} and unset QUIESCE_TOKEN.",
)
def secret_without_tls(*, secret: object) -> None: ...


@define_error(
    PlainTextRefused,
    Status.INVALID_ARGUMENT,
    message="Refusing to connect to {address} without TLS, because it may be a remote host.",
    remedy="Specify the cluster's CA certificate with QUIESCE_CA (command line), `ca=` (Python) or `certificates` "
    "(server configuration). If the cluster does not use TLS, set QUIESCE_INSECURE=true (command line), "
    "`insecure=True` (Python) or `insecure` (server configuration).",
)
def plain_text_refused(*, address: object) -> None: ...


@define_error(
    LogInFailed,
    Status.UNAUTHENTICATED,
    message="Login failed for user `{user}`: the user name or password is incorrect, or the account is locked.",
    remedy="Check your credentials, or contact an administrator.",
)
def log_in_failed(*, user: object) -> None: ...


@define_error(
    TooManyLogIns,
    Status.RESOURCE_EXHAUSTED,
    retryable=True,
    message="Too many login attempts for this user, or too many concurrent logins.",
    remedy="Try again after {retry_ms} ms.",
)
def too_many_log_ins(*, retry_ms: object) -> None: ...


@define_error(
    UnknownUser, Status.NOT_FOUND, message="There is no user `{user}`.", remedy="Run `quiesce users` to list the users."
)
def unknown_user(*, user: object) -> None: ...


@define_error(
    UnknownToken,
    Status.NOT_FOUND,
    message="Token id `{token}` is unknown or ambiguous for user `{user}`.",
    remedy="Run `quiesce users tokens` to list the token ids.",
)
def unknown_token(*, user: object, token: object) -> None: ...


@define_error(
    NotApplied,
    Status.NOT_FOUND,
    message="Cannot revoke token `{token}`: the id is unknown or ambiguous (matching tokens: {count}).",
    remedy="Run `quiesce users tokens` to list the token ids.",
)
def unknown_token_id(*, count: object, token: object) -> None: ...


@define_error(
    UserExists,
    Status.ALREADY_EXISTS,
    message="User `{user}` already exists.",
    remedy="To change it, see `quiesce users update --help`.",
)
def user_exists(*, user: object) -> None: ...


@define_error(
    AuditLogChanged,
    Status.DATA_LOSS,
    message="The audit log failed its integrity check: {detail}.",
    remedy="To find out what was modified, compare the output of `quiesce users audit` with a copy that you saved "
    "earlier, and with the server logs.",
)
def audit_log_changed(*, detail: object) -> None: ...


@define_error(
    NotApplied,
    Status.ABORTED,
    retryable=True,
    message="User `{user}` was modified concurrently by another request.",
    remedy="Try again.",
)
def user_changed(*, user: object) -> None: ...
