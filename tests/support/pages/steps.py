"""Reads the commands of a page, the output that it shows, and the directives in its comments."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from tests.support.pages.output import OMISSION, find_missing

_BLOCK = re.compile(
    r"^```(?P<language>console|python)\n(?P<content>.*?)^```$"
    r"|^```bash\n(?P<script>.*?)^```$(?:\n\n```text\n(?P<output>.*?)^```$)?"
    r"|^<!-- (?P<directive>(?:lost|killed|stopped|read|unseen|until|let|on|deployed): .*?) -->$",
    re.MULTILINE | re.DOTALL,
)
_COMMAND = re.compile(r"^\$ (?P<text>(?:.*\\\n)*.*)\n(?P<output>(?:(?!\$ ).*\n)*)", re.MULTILINE)
_PRINTED = re.compile(r"^ *print\(.*\)  # (.*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Step:
    """A command line (`console`), a block to paste (`bash`), a program (`python`) or a `directive`.

    `span` is where the page has `expected`.
    """

    language: str
    text: str
    expected: tuple[str, ...] = ()
    span: tuple[int, int] | None = None

    def missing(self, output: str) -> list[str]:
        """Return the expected lines that `output` does not have. A program must print them in order, without masks."""
        if self.language != "python":
            return find_missing(self.expected, output)
        rest = " ".join(output.split())
        missing = []
        for line in self.expected:
            parts = line.replace(OMISSION, "…").split("…")
            if match := re.search(".*?".join(re.escape(" ".join(part.split())) for part in parts), rest):
                rest = rest[match.end() :]
            else:
                missing.append(line)
        return missing


def steps(page: str) -> Iterator[Step]:
    """Yield the steps of a page.

    In Python, the comment after a `print` is what it must print. The output of a `bash` block is in a `text` block that
    follows it directly, so that readers can copy the commands without it.
    """
    for block in _BLOCK.finditer(page):
        if block["directive"]:
            yield Step("directive", block["directive"])
        elif block["output"]:
            yield Step("bash", block["script"], tuple(block["output"].splitlines()), block.span("output"))
        elif block["script"]:
            yield Step("bash", block["script"])
        elif block["language"] == "python":
            yield Step("python", block["content"], tuple(_PRINTED.findall(block["content"])))
        else:
            for command in _COMMAND.finditer(page, *block.span("content")):
                text = re.sub(r"\s*\\\n\s*", " ", command["text"]).partition("  # ")[0].strip()
                yield Step("console", text, tuple(command["output"].splitlines()), command.span("output"))


def section(page: str, anchor: str) -> str:
    """Return the section of a page whose heading has this anchor."""
    parts = re.split(r"^## ", page, flags=re.MULTILINE)
    return next(
        part for part in parts if re.sub(r"[^\w -]", "", part.partition("\n")[0]).lower().replace(" ", "-") == anchor
    )


def program(page: str) -> Step:
    """Return the Python examples of a page as one program."""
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
