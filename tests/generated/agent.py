"""Leads one script through its fault, and runs it with plain torch, too.

The fault waits until all ranks are at its line, so a seed repeats itself, except for its noise
and for the choices that the job makes from measured times. node.py runs the job.
"""

import os
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from resilient.core.protocol.model import Outcome
from resilient.core.protocol.page import Page
from resilient.core.protocol.storage import CheckpointOptions
from tests.generated.grammar import Script, text_of
from tests.generated.node import Broken, Life, Node, wait
from tests.generated.ranks import AT_FAULT, DIE, GO_ON, RAISE, WAIT, RankProcess

NOTICE_S = 0.05
"""The time in which a rank may notice a fault by itself. A rank that waits for NCCL never does."""


@dataclass
class Observation:
    """What has become of a script.

    Attributes:
        expected, found: the result of each rank with plain torch, and with `resilient`.
        outcome, reason: how the job has ended.
        is_error_late: an error has prevented a recovery.
        source: the place from which the job has continued after its fault, or "".
        num_races: see `HeldCopies`.
    """

    expected: list[Any] = field(default_factory=list)
    found: list[Any] = field(default_factory=list)
    outcome: Outcome = Outcome.DONE
    reason: str = ""
    is_error_late: bool = False
    source: str = ""
    num_races: int = 0


class ScriptRun:
    """One script. `directory` gets its text, its checkpoints, and the output of its ranks."""

    def __init__(
        self, script: Script, directory: Path, workers: list[RankProcess], plain: list[RankProcess]
    ) -> None:
        self._script, self._directory, self._seen = script, directory, Observation()
        self._processes, self._plain = workers[: script.world_size], plain[: script.world_size]
        self._order = {"path": str(directory / "train.py"), "log": str(directory / "log")}

    def run(self) -> Observation:
        """Run the script in both ways.

        Raises:
            Broken: see there.
        """
        script, seen = self._script, self._seen
        Path(self._order["path"]).write_text(text_of(script))
        plain = [Life(process) for process in self._plain]
        for process in self._plain:
            process.send(self._order | {"world_size": script.world_size})
        wait(lambda: plain, lambda: all(life.has_ended for life in plain), "plain torch")
        seen.expected = [life.said["result"] for life in plain]
        if None in seen.expected:
            raise Broken("plain torch cannot run the script")
        with self._node(has_fault=True) as node:
            node.run_until(lambda: self._are_at_fault(node), "the fault")
            has_fault = node.end is None
            if has_fault:
                self._cause_fault(node)
            if not has_fault or script.fault != "new start":
                return self._finish(node, len(node.plans))
        with self._node(has_fault=False) as node:
            return self._finish(node, 0)

    def _node(self, *, has_fault: bool) -> Node:
        """Return a node. That of a new start has nothing but the checkpoint directory."""
        script, options = self._script, None
        if starts_again := script.fault == "new start":
            every = script.checkpoint_every * has_fault
            options = CheckpointOptions(str(self._directory / "checkpoints"), every)
        order = self._order | {
            "has_fault": has_fault,
            "is_late": script.is_copy_late,
            "completes_copies": starts_again,
        }
        every = script.checkpoint_every
        return Node(self._processes, order, self._directory, every, script.commits, options)

    def _are_at_fault(self, node: Node) -> bool:
        return sum(AT_FAULT in life.said for life in node.lives.values()) == len(self._processes)

    def _cause_fault(self, node: Node) -> None:
        script, ranks = self._script, list(node.lives.values())
        self._seen.num_races = sum(life.said.pop(AT_FAULT) for life in ranks)
        victims = [ranks[script.victim]] if script.fault in ("exception", "kill") else ranks
        pages = {life: _content_of(life.page) for life in victims if script.fault != "exception"}
        if script.fault == "new start":
            node.memory.mark_stale()  # a rank may have given up its shard
            node.listen_until(lambda: not node.memory.submitted(), "the writer", poll_s=0.002)
        for life in victims:
            life.process.send(DIE if pages else RAISE)
        others = [life for life in ranks if life not in victims]
        for life in others:
            life.process.send(GO_ON if script.others_go_on else WAIT)
        if script.others_go_on:
            end_s = time.monotonic() + NOTICE_S
            is_over = lambda: time.monotonic() > end_s or all(its.has_left for its in others)  # noqa: E731
            node.listen_until(is_over, "the others", poll_s=0.005)
        node.bury(pages)

    def _finish(self, node: Node, num_plans: int) -> Observation:
        """Run the job to its end. It has had this many plans before the fault."""
        node.run_until(lambda: False, "the end of the job")
        seen, later = self._seen, node.plans[num_plans:]
        seen.found, seen.outcome, seen.reason = node.results, node.end.outcome, node.end.reason
        if (cause := node.end.root_cause) is not None and cause.error is not None:
            seen.reason += f"\n{cause.error.text}" * (seen.outcome is not Outcome.MISCONFIGURED)
        seen.source = later[0][1] if later else ""
        seen.is_error_late = len(later) == 1 and node.is_restoring
        return seen


def _content_of(page: Page) -> dict[int, bytes]:
    """Return the written parts of a page by their offset."""
    parts, end = {}, 0
    with suppress(OSError):  # the file has no further data
        while True:
            start = os.lseek(page.fd, end, os.SEEK_DATA)
            end = os.lseek(page.fd, start, os.SEEK_HOLE)
            parts[start] = os.pread(page.fd, end - start, start)
    return parts
