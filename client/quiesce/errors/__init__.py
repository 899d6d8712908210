"""The exception classes that applications catch, with their messages, gRPC statuses and exit codes.

The `template` of a class is its message, and the names in braces are its fields. Most errors are instead defined in
`quiesce.reasons`, and are raised as instances of these classes. Docstrings are never used as messages, because
`python -OO` removes them.
"""

from quiesce.errors.base import *
from quiesce.errors.common import *
from quiesce.errors.specific import *
