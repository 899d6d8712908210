"""A restored store behaves like the store that was backed up, whatever its history was."""

import pytest

from tests.support.nodes.original_and_restored import HISTORY_SETTINGS, OriginalAndRestored
from tests.support.sampling import EXHAUSTIVE

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1_800 if EXHAUSTIVE else 300)]


TestOriginalAndRestored = OriginalAndRestored.TestCase
TestOriginalAndRestored.settings = HISTORY_SETTINGS
