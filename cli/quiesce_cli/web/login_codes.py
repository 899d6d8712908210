"""Single-use codes that log the person who started the web server in to the status page.

A code proves that its holder can read the server's terminal. It is random, exists only in this process, and is
exchanged for an ordinary session. The user's token never reaches the browser.

The code must never be part of a URL. A terminal passes a clicked URL to the browser as an argument, which other local
users can read with `ps`.
"""

import secrets
import time
from collections.abc import Callable

from quiesce.limits import LOGIN_CODE_S
from quiesce_core.server.access import hash_token

# Any local user can ask for a code to be printed, so limit how fast the terminal and the list of codes can fill.
_PRINT_INTERVAL_S = 10


class LoginCodes:
    """The unused codes of the server at `url`. Each code starts a session that acts with a user's `token`."""

    def __init__(
        self, url: str, token: str, print_text: Callable[[str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.token = token
        self._url = url
        self._print_text = print_text
        self._clock = clock
        # Keyed by the hash of the secret, so that the duration of a lookup reveals nothing about a secret.
        self._printed_at_s: dict[str, float] = {}

    def print_code(self) -> None:
        """Print a new code, unless an unused one was printed a moment ago.

        Earlier codes stay valid, because another local user could otherwise cancel them by asking for new ones.
        """
        self._drop_expired_codes()
        now_s = self._clock()
        if any(now_s - printed_at_s < _PRINT_INTERVAL_S for printed_at_s in self._printed_at_s.values()):
            return
        # Only letters and digits, so that a double click selects the whole code.
        secret = secrets.token_hex(16)
        self._printed_at_s[hash_token(secret)] = now_s
        self._print_text(
            f"\nTo log in to the status page, open {self._url} and paste this code.\n"
            f"It works once, within {LOGIN_CODE_S // 60} minutes:\n"
            f"  {secret}"
        )

    def redeem_code(self, secret: str) -> bool:
        """Use up the code `secret`. Return False if it is unknown, used or expired."""
        self._drop_expired_codes()
        return self._printed_at_s.pop(hash_token(secret), None) is not None

    def _drop_expired_codes(self) -> None:
        oldest_s = self._clock() - LOGIN_CODE_S
        self._printed_at_s = {digest: at_s for digest, at_s in self._printed_at_s.items() if at_s > oldest_s}
