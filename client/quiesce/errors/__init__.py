"""The errors that programs handle: their messages, gRPC statuses and exit codes.

The `template` of a class is its message; names in braces are its fields. All other errors are rows in
`quiesce.reasons`, and each row raises one of these classes. Messages are never docstrings, which `python -OO` removes.
"""

from quiesce.errors.base import *
from quiesce.errors.common import *
from quiesce.errors.specific import *
