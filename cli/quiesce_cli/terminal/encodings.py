"""Makes commands and daemons work in locales other than UTF-8, such as Latin-1.

Files and file names are always UTF-8, because RocksDB assumes it, and because processes in different locales exchange
paths. Only the terminal follows the locale: text arguments, prompts and text output. JSON and YAML are then written
in ASCII, which every reader decodes in the same way.
"""

import codecs
import io
import json
import locale
import os
import re
import sys
import termios
import tty
from typing import IO, Any

import click

_ERROR_HANDLER = "quiesce.escape"
_NON_ASCII = re.compile(r"[^\x00-\x7f]+")
# The punctuation in our own messages.
_ASCII_FORMS = {"…": "...", "—": "-"}


def restart_in_utf8_mode() -> None:
    """Re-execute this process in Python's UTF-8 mode, unless file names are UTF-8 already. Children inherit it."""
    if (locale_encoding := sys.getfilesystemencoding()) != "utf-8":
        os.environ["PYTHONUTF8"] = "1"
        os.environ.setdefault("PYTHONIOENCODING", locale_encoding)
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606


def configure_terminal() -> None:
    """Escape the characters that the terminal cannot show, and decode passwords in its encoding."""
    codecs.register_error(_ERROR_HANDLER, _escape_unencodable)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not accepts_utf8(stream):
            stream.reconfigure(errors=_ERROR_HANDLER)
    if _get_locale_encoding() != "utf-8":
        click.termui.hidden_prompt_func = _prompt_without_echo


def accepts_utf8(stream: IO[str]) -> bool:
    """Return whether a stream writes UTF-8. A stream in memory has no encoding, and accepts all characters."""
    return codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name == "utf-8"


def escape_non_ascii(text: str) -> str:
    """Replace all characters outside ASCII with JSON's escape sequences."""
    return _NON_ASCII.sub(lambda match: json.dumps(match[0]).strip('"'), text)


def decode_argument(argument: str) -> str:
    """Return a command-line argument as the user typed it. Python has decoded it as UTF-8, like a file name."""
    encoding = _get_locale_encoding()
    return argument if encoding == "utf-8" else os.fsencode(argument).decode(encoding, "surrogateescape")


class _TextArgument(click.types.StringParamType):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return decode_argument(super().convert(value, param, ctx))


# Replaces `click.STRING` in all commands.
TEXT = _TextArgument()
# For a string that may be a file name, whose bytes must stay as they are.
NAME_OR_FILE = click.types.StringParamType()


def _get_locale_encoding() -> str:
    # Like Python, take the C locale to mean that no locale was chosen.
    encoding = codecs.lookup(locale.getencoding()).name
    return "utf-8" if encoding == "ascii" else encoding


def _escape_unencodable(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    characters = error.object[error.start : error.end]
    return "".join(_ASCII_FORMS.get(character) or escape_non_ascii(character) for character in characters), error.end


def _prompt_without_echo(prompt: str) -> str:
    """Like `getpass`, which always decodes UTF-8 in UTF-8 mode."""
    try:
        descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
    except OSError:
        descriptor = os.dup(sys.stdin.fileno())
    encoding = _get_locale_encoding()
    with io.FileIO(descriptor, "r+") as terminal:
        settings = termios.tcgetattr(terminal)
        silent_settings = list(settings)
        silent_settings[tty.LFLAG] &= ~termios.ECHO
        termios.tcsetattr(terminal, termios.TCSAFLUSH, silent_settings)
        try:
            terminal.write(prompt.encode(encoding, _ERROR_HANDLER))
            line = terminal.readline()
        finally:
            termios.tcsetattr(terminal, termios.TCSAFLUSH, settings)
            terminal.write(b"\n")
    if not line:
        raise EOFError
    return line.decode(encoding, "surrogateescape").rstrip("\n")
