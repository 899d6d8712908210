"""Single-use links that log the person who started the web server in to the status page, as in Jupyter.

A link proves that its holder can read the server's terminal. Its secret is random, exists only in this process, and is
exchanged for an ordinary session. The user's token never reaches the browser.

The secret is in the URL's fragment, which browsers send neither to a server nor in the `Referer` header. The page's
script posts it, so a program that merely fetches the link, for example to show a preview, does not use it up.
"""

import secrets
import time
from collections.abc import Callable

from quiesce.limits import LOGIN_LINK_S
from quiesce_core.server.access import hash_token

# Any local user can ask for a link to be printed, so limit how fast the terminal and the list of links can fill.
_PRINT_INTERVAL_S = 10


class LoginLinks:
    """The unused links of the server at `url`. Each link starts a session that acts with a user's `token`."""

    def __init__(
        self, url: str, token: str, print_text: Callable[[str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.token = token
        self._url = url
        self._print_text = print_text
        self._clock = clock
        # Keyed by the hash of the secret, so that the duration of a lookup reveals nothing about a secret.
        self._printed_at_s: dict[str, float] = {}

    def print_link(self) -> None:
        """Print a new link, unless an unused one was printed a moment ago.

        Earlier links stay valid, because another local user could otherwise cancel them by asking for new ones.
        """
        self._drop_expired_links()
        now_s = self._clock()
        if any(now_s - printed_at_s < _PRINT_INTERVAL_S for printed_at_s in self._printed_at_s.values()):
            return
        secret = secrets.token_urlsafe(24)
        self._printed_at_s[hash_token(secret)] = now_s
        self._print_text(
            f"\nTo log in to the status page, open this link. It works once, within {LOGIN_LINK_S // 60} minutes:\n"
            f"  {self._url}#login={secret}"
        )

    def redeem_link(self, secret: str) -> bool:
        """Use up the link that contains `secret`. Return False if it is unknown, used or expired."""
        self._drop_expired_links()
        return self._printed_at_s.pop(hash_token(secret), None) is not None

    def _drop_expired_links(self) -> None:
        oldest_s = self._clock() - LOGIN_LINK_S
        self._printed_at_s = {digest: at_s for digest, at_s in self._printed_at_s.items() if at_s > oldest_s}
