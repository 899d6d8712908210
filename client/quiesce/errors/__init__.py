"""Every error of Quiesce, as an exception class with its message, gRPC status and exit code.

There is one module for each topic. The `template` of a class is its message, which says what failed and what to do
about it. The names in braces are its fields, as in `raise UnknownUser(user=name)`. Docstrings are never used as
messages, because `python -OO` removes them.

The errors of the servers are defined here too, because the client builds the message from the reason and fields that
it receives. A message never refers to a documentation page, because an installed package does not include them.
"""

from quiesce.errors.access import *
from quiesce.errors.archive import *
from quiesce.errors.backups import *
from quiesce.errors.base import *
from quiesce.errors.commands import *
from quiesce.errors.common import *
from quiesce.errors.connections import *
from quiesce.errors.data import *
from quiesce.errors.exports import *
from quiesce.errors.graphs import *
from quiesce.errors.nodes import *
from quiesce.errors.policies import *
from quiesce.errors.recoveries import *
from quiesce.errors.repositories import *
from quiesce.errors.restores import *
from quiesce.errors.standby import *
from quiesce.errors.statements import *
