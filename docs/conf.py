"""Settings of the documentation site, which `make docs` builds with Sphinx.

The pages are plain Markdown that also reads well in the repository. So the site takes its navigation from the links of
each README.md, and offers the files that pages link to outside docs/ as downloads.
"""

import re
from pathlib import Path

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

project = "Quiesce"
copyright = "the Quiesce authors"  # noqa: A001
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "README"
html_theme = "furo"
html_title = "Quiesce"
html_additional_pages = {"index": "redirect.html"}
templates_path = ["templates"]
html_static_path = ["static"]
html_css_files = ["site.css"]
myst_heading_anchors = 4
# Docstrings put code between single backticks.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_default_options = {"members": True}
# The arguments of a client are in the docstring of its constructor.
autoclass_content = "both"
# Attributes are listed as fields. As link targets, those named `bytes` would be mistaken for the type.
napoleon_use_ivar = True

_DOCS = Path(__file__).resolve().parent
_PAGE_LINK = re.compile(r"\]\((?!\.\./)([\w/-]+)\.(?:md|rst)\)")


def add_navigation(_: Sphinx, page: str, source: list[str]) -> None:
    """Give a README.md a table of contents for each of its sections, with the pages that the section links to first."""
    if Path(page).name != "README":
        return
    listed_pages: set[str] = set()
    for section in re.split(r"^## ", source[0], flags=re.MULTILINE):
        pages = [name for name in dict.fromkeys(_PAGE_LINK.findall(section)) if name not in listed_pages]
        listed_pages.update(pages)
        if pages:
            lines = ["```{toctree}", ":hidden:", f":caption: {section.splitlines()[0].lstrip('# ')}", *pages, "```"]
            source[0] += "\n\n" + "\n".join(lines)


def unlink_repository_paths(app: Sphinx, tree: nodes.document) -> None:
    """Turn a link into text if it leads to a directory or a page of the repository that the site does not contain."""
    for link in list(tree.findall(pending_xref)):
        if link["reftype"] != "myst":
            continue
        base = _DOCS if link["refdomain"] == "doc" else (_DOCS / app.env.docname).parent
        target = (base / link["reftarget"]).resolve()
        if not target.is_relative_to(_DOCS) and (target.is_dir() or target.with_suffix(".md").is_file()):
            link.replace_self(link.children)


def setup(app: Sphinx) -> None:
    """Connect the functions above."""
    # Pygments cannot highlight HAProxy's configuration.
    app.add_lexer("haproxy", TextLexer)
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", unlink_repository_paths)
