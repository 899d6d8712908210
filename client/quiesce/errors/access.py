"""Errors about users, tokens and rights."""

from quiesce.errors.base import QuiesceError, Status
from quiesce.errors.common import NotAllowed, NotApplied


class SecretWithoutTls(NotApplied, status=Status.INVALID_ARGUMENT):
    """A token or a password would be sent without TLS."""

    template = (
        "Refusing to send a {secret} without TLS. To enable TLS, specify the cluster's CA certificate with QUIESCE_CA, "
        "or with `ca=` in Python. If the cluster does not use TLS, it needs no login, so omit the {secret} and unset "
        "QUIESCE_TOKEN."
    )


class PlainTextRefused(NotApplied, status=Status.INVALID_ARGUMENT):
    """The connection to another machine would not be encrypted."""

    template = (
        "Refusing to connect to {address} without TLS, because it may be a remote host. Specify the cluster's CA "
        "certificate with QUIESCE_CA (command line), `ca=` (Python) or `certificates` (server configuration). If the "
        "cluster does not use TLS, set QUIESCE_INSECURE=true (command line), `insecure=True` (Python) or `insecure` "
        "(server configuration)."
    )


class LogInFailed(NotApplied, status=Status.UNAUTHENTICATED):
    """The user does not exist or is locked, or the password is wrong."""

    template = (
        "Login failed for user `{user}`: the user name or password is incorrect, or the account is locked. Check your "
        "credentials, or contact an administrator."
    )


class SecurityClassClosed(NotAllowed):
    """Permission denied: only administrators may use OrientDB's security classes, such as OUser."""

    template = (
        "Permission denied: `{class_name}` in database `{database}` is one of OrientDB's security classes, which only "
        "administrators may read, change or define. Leave it out, or ask a user with the `admin` role."
    )


class TooManyLogIns(NotApplied, status=Status.RESOURCE_EXHAUSTED, retryable=True):
    """The rate limit for logins was exceeded."""

    template = "Too many login attempts for this user, or too many concurrent logins. Try again after {retry_ms} ms."


class UnknownUser(NotApplied, status=Status.NOT_FOUND):
    """The user does not exist."""

    template = "There is no user `{user}`. Run `quiesce users` to list the users."


class NotInAuditLog(QuiesceError, status=Status.NOT_FOUND):
    """A filter of `quiesce users audit` names something that is unknown, so an empty result would mislead."""

    template = (
        "No successful call in the audit log involves `{name}`, and you can list no {kind} with this name. Check the "
        "name, or omit the filter."
    )


class UnknownToken(NotApplied, status=Status.NOT_FOUND):
    """The token id does not match exactly one of the user's tokens."""

    template = (
        "Token id `{token}` is unknown or ambiguous for user `{user}`. Run `quiesce users tokens` to list the token "
        "ids."
    )


class UnknownTokenId(NotApplied, status=Status.NOT_FOUND):
    template = (
        "Cannot revoke token `{token}`: the id is unknown or ambiguous (matching tokens: {count}). Run `quiesce users "
        "tokens` to list the token ids."
    )


class UserExists(NotApplied, status=Status.ALREADY_EXISTS):
    """A user with this name already exists."""

    template = "User `{user}` already exists. To change it, see `quiesce users update --help`."


class LastAdministrator(NotApplied, status=Status.FAILED_PRECONDITION):
    """The change would leave the cluster without a user who can manage all other users."""

    template = (
        "User `{user}` is the last administrator of all databases who can log in, and cannot be deleted, demoted, "
        "restricted or locked. First create another administrator with a password or a token that never expires: "
        "see `quiesce users create --help`. To make the change anyway, use the cluster's keys: set "
        "QUIESCE_CERTIFICATES to a daemon's certificate directory."
    )


class AuditLogChanged(QuiesceError, status=Status.DATA_LOSS):
    """The audit log failed its integrity check."""

    template = (
        "The audit log failed its integrity check: {detail}. To find out what was modified, compare the output of "
        "`quiesce users audit` with a copy that you saved earlier, and with the server logs."
    )


class UserChanged(NotApplied, status=Status.ABORTED, retryable=True):
    template = "User `{user}` was modified concurrently by another request. Try again."
