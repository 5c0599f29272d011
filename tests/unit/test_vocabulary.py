"""No text that a user may see has a word that only the design explains.

Any string of the product may end up on the console, in the report or on the page, for example as
the reason of a decision. So all strings of several words count, except docstrings and assertions.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
INTERNAL = re.compile(
    r"(?<![\w./-])(generation|zygote|incarnation|(un)?commit(ted)?|slot|vote|donor|arena|preamble"
    r"|standstill|durable|coordinator|fence)s?(?![\w=/])",
    re.IGNORECASE,
)
"""It leaves names alone, such as `job.commit()`, `--commits` and `slot_bytes`."""
OTHER_MEANINGS = {
    "launcher/resilient_run/ext/machines/health/gpu_verdicts.py": {"generation", "slot"},  # of PCIe
    "resilient/frameworks/vllm_server.py": {"generation"},  # of text
}


def texts_in(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the text of each string, with "{}" in place of an inserted value."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Assert():
            pass
        case ast.Constant(str(text)):
            yield node.lineno, text
        case ast.JoinedStr(parts):
            texts = (part.value if isinstance(part, ast.Constant) else "{}" for part in parts)
            yield node.lineno, "".join(map(str, texts))
            for part in parts:
                yield from texts_in(part) if isinstance(part, ast.FormattedValue) else ()
        case _:
            for child in ast.iter_child_nodes(node):
                yield from texts_in(child)


def internal_words(source: str) -> list[tuple[int, str]]:
    texts = [(line, text) for line, text in texts_in(ast.parse(source)) if " " in text]
    return [(line, found[1].lower()) for line, text in texts for found in INTERNAL.finditer(text)]


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ('say(f"the ranks have left generation {number}")', ["generation"]),
        ('TEXT = "waiting for " "the Zygote, and 2 slots"', ["zygote", "slot"]),
        ('say("call job.commit(), or pass --commits all")', []),
        ('"""The zygote forks."""\nline["generation"]', []),
    ],
)
def test_a_word_is_told_from_a_name(source: str, words: list[str]) -> None:
    assert [word for _, word in internal_words(source)] == words


def test_the_messages_use_the_words_of_the_reader() -> None:
    paths = [*(ROOT / "resilient").rglob("*.py"), *(ROOT / "launcher").rglob("*.py")]
    found = [
        f"{name}:{line}: {word}"
        for path in paths
        for line, word in internal_words(path.read_text())
        if word not in OTHER_MEANINGS.get(name := str(path.relative_to(ROOT)), ())
    ]
    assert len(paths) > 100 and not found, "\n".join(found)


def test_the_page_uses_the_words_of_the_reader() -> None:
    page = (ROOT / "launcher/resilient_run/report/live.html").read_text()
    assert not [found[0] for found in INTERNAL.finditer(page)]
