"""Lets the pages link to files outside docs/, on the site as on GitHub.

A link such as `../../examples/digits.py` works on GitHub, but the site has only what is in docs/.
So each file that a page links to becomes a page of the site, and the links lead to this page.
"""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
LINK = re.compile(r"(?<=\]\()(?:\.\./)+([\w./-]+)")
IN_NAVIGATION = {"README.md", "CHANGELOG.md"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each file outside docs/ that a page or the navigation links to."""
    texts = [file.content_string for file in files.documentation_pages()]
    waiting = {path for text in texts for path in LINK.findall(text)} | IN_NAVIGATION
    while waiting:
        path = waiting.pop()
        if is_outside(path) and page_of(path) not in files.src_uris:
            text = text_of(path)
            level = InclusionLevel.INCLUDED if path in IN_NAVIGATION else InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, page_of(path), content=text, inclusion=level))
            waiting.update(LINK.findall(text))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Replace links to files outside docs/ by links to their pages."""
    folder = posixpath.dirname(page.file.src_uri) or "."

    def target(link: re.Match[str]) -> str:
        return posixpath.relpath(page_of(link[1]), folder) if is_outside(link[1]) else link[0]

    return LINK.sub(target, markdown)


def is_outside(path: str) -> bool:
    """Return whether a link without its "../" names a file outside docs/."""
    return (ROOT / path).is_file()


def page_of(path: str) -> str:
    """Return the source name of the page that shows a file of the repository."""
    return "index.md" if path == "README.md" else f"{posixpath.splitext(path)[0].lower()}.md"


def text_of(path: str) -> str:
    """Return the page that shows a file of the repository."""
    text = (ROOT / path).read_text()
    if path.endswith(".md"):
        text = re.sub(r"(?<=\]\()(?!docs/|https?:|#)", "../", text)  # as if it were in docs/
        return re.sub(r"(?<=\]\()docs/", "", text)
    language = {".py": "python", ".yaml": "yaml", ".yml": "yaml"}.get(Path(path).suffix, "text")
    return f"# {path}\n\n````{language}\n{text}````\n"
