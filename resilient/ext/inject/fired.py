"""The word of the heartbeat page in which a worker shows which injected faults have happened."""

from resilient.core.protocol.page import LASTING_WORD, Page


def mark_fired(page: Page, index: int) -> None:
    """Record that a fault is about to happen. index: its position among the options `--inject`."""
    page.words[LASTING_WORD] |= 1 << index
    page.mark_fault()


def fired_on(page: Page) -> int:
    """Return the faults that have happened in a worker. Bit i stands for the i-th option."""
    return page.words[LASTING_WORD]
