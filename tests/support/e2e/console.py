"""Reads the commands of a guide, with what they are said to print."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

_BLOCK = re.compile(
    r"^```(?P<language>console|python)\n(?P<content>.*?)^```$"
    r"|^<!-- (?P<happening>(?:lost|killed|stopped|read|unseen|on|deployed): .*?) -->$",
    re.MULTILINE | re.DOTALL,
)
_PRINTED = re.compile(r"^ *print\(.*\)  # (.*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Step:
    """One command line, or one Python program, and the lines that its output must hold; `…` stands for anything.

    Or what happens to the reader, whom the guide tells what to do then: `lost: node-3`, a comment that nobody sees. The
    reader also follows links (`read: security.md#create-the-certificates`), and has one machine instead of several
    (`unseen: ` and a command that adapts the files). On the production fixture, `on: 10.0.0.3` changes the machine, and
    `deployed: shop` copies the directories of `quiesce init` and starts their daemons.
    """

    language: str
    text: str
    expected: tuple[str, ...] = ()

    def missing(self, output: str) -> list[str]:
        """Return the expected lines that `output` does not have. Spaces are ignored."""
        squeezed = " ".join(output.split())
        return [line for line in self.expected if not re.search(_pattern(line), squeezed)]


def _pattern(line: str) -> str:
    words = (re.escape(part.strip()).replace(r"\ ", " ") for part in re.sub(r"\s+", " ", line).split("…"))
    return ".*?".join(words)


def steps(guide: str) -> Iterator[Step]:
    """Yield what a reader of a guide would type, in order."""
    for block in _BLOCK.finditer(guide):
        language, content = block["language"], block["content"]
        if block["happening"]:
            yield Step("happening", block["happening"])
            continue
        if language == "python":
            yield Step("python", content)
            continue
        command, expected = "", list[str]()
        for line in content.splitlines():
            if line.startswith("$ "):
                if command:
                    yield Step("console", command, tuple(expected))
                command, expected = line[2:], []
            elif line.strip():
                expected.append(line)
        yield Step("console", command, tuple(expected))


def section(guide: str, anchor: str) -> str:
    """Return the section of a guide whose heading has this anchor."""
    parts = re.split(r"^## ", guide, flags=re.MULTILINE)
    return next(part for part in parts if part.partition("\n")[0].lower().replace(" ", "-") == anchor)


def program(page: str) -> Step:
    """Return the Python examples of a page as one program. The comment after a `print` is what it must print."""
    text = "\n".join(step.text for step in steps(page) if step.language == "python")
    return Step("python", text, tuple(_PRINTED.findall(text)))


def with_ports(text: str, first_ports: dict[str, int]) -> str:
    """Replace the ports of a guide: `{"71": 25100}` makes 7101 to 25101.

    `quiesce up` alone means 7100, and `quiesce web` 2480.
    """
    if re.match(r"quiesce up(?!.*--(first-port|data))", text):
        text += " --first-port 7100"
    if re.match(r"quiesce web(?!.*--listen)", text):
        text += " --listen 127.0.0.1:2480"
    either = "|".join(first_ports)
    return re.sub(rf"\b({either})(\d\d)\b", lambda found: str(first_ports[found[1]] + int(found[2])), text)
