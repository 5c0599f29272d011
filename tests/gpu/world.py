"""A job of the toy: the test plays the coordinator, on whatever device there is.

`Place` says where the ranks are: on the CPU, together on one GPU (gloo carries CUDA tensors, since
NCCL has no two ranks on a device), or on a GPU each.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from resilient import wire
from resilient.core.model import ResumePoint
from resilient.page import Page
from tests.warm import WarmServer
from tests.worker.harness import BEGINNING, Agent, Worker, memory

TOY = Path(__file__).with_name("toy.py")
FIRST_WAIT_S = 100.0
"""Of the first step: it takes the device, and compiles."""


@dataclass(frozen=True)
class Place:
    """Where ranks run. name: cpu, shared or own."""

    name: str

    @property
    def kind(self) -> str:
        return "cpu" if self.name == "cpu" else "cuda"

    def environment(self, num_ranks: int) -> dict[str, str]:
        found = {
            "LOCAL_WORLD_SIZE": str(num_ranks),
            "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
            "TORCHINDUCTOR_COMPILE_THREADS": "1",  # no processes of the compiler's own
        }
        visible = {"cpu": "", "shared": "0"}.get(self.name)
        if visible is not None:
            found["CUDA_VISIBLE_DEVICES"] = visible
        return found


class Job:
    """Workers that enter one generation after the other. Within `Agent`'s context."""

    def __init__(
        self, agent: Agent, out: Path, place: Place, num_ranks: int = 2, **environment: str
    ) -> None:
        self.agent, self.out, self.place = agent, out, place
        self.environment = {"OUT": str(out), **place.environment(num_ranks), **environment}
        self.generation = -1
        self.ranks = self.launch(num_ranks)

    def launch(self, count: int = 1) -> list[Worker]:
        return self.agent.launch(TOY, count, **self.environment)

    def enter(
        self,
        ranks: list[Worker] | None = None,
        resume_point: ResumePoint = BEGINNING,
        predecessors: dict[int, Page] | None = None,
        **options: Any,
    ) -> None:
        self.ranks = self.ranks if ranks is None else ranks
        self.generation += 1
        self.agent.start(
            self.generation, self.ranks, resume_point, predecessors=predecessors, **options
        )

    def wait_stepped(self) -> float:
        """Until every rank has committed a step of this generation; monotonic seconds then."""
        self._wait(wire.Stepped)
        return max(worker.time_of(wire.Stepped, self.generation) for worker in self.ranks)

    def _wait(self, kind: type) -> None:
        def so() -> bool:
            for worker in self.ranks:
                for failed in worker.of(wire.Failed, self.generation):
                    raise AssertionError(failed.error.text)
            return all(worker.of(kind, self.generation) for worker in self.ranks)

        self.agent.wait(so, f"{kind.__name__} of {self.generation}", FIRST_WAIT_S)

    def leave(self) -> tuple[list[Worker], float]:
        """Everybody who lives comes out; returns them, and when they were told."""
        alive = [worker for worker in self.ranks if worker.status is None]
        failed = [worker for worker in alive if worker.of(wire.Failed, self.generation)]
        told_s = self.agent.abort(self.generation, *(w for w in alive if w not in failed))
        self.agent.wait(lambda: all(self.report(worker) for worker in alive), "reports")
        return alive, told_s

    def report(self, worker: Worker) -> Any:
        kinds = (wire.LeftAfterAbort, wire.Failed, wire.Finished)
        found = [message for kind in kinds for message in worker.of(kind, self.generation)]
        return found[0] if found else None

    def resume_point_of(self, alive: list[Worker], ranks: list[Worker]) -> ResumePoint:
        """The newest step that somebody holds, and who does."""
        held = {
            worker.pid: {state_copy.step for state_copy in self.report(worker).state_copies}
            for worker in alive
        }
        step = max(set().union(*held.values()))
        return memory(step, *(ranks.index(w) for w in alive if w in ranks and step in held[w.pid]))

    def again(self) -> float:
        """Abort, and the next generation of the same processes; seconds until it has stepped."""
        alive, told_s = self.leave()
        self.enter(alive, self.resume_point_of(alive, alive))
        return self.wait_stepped() - told_s

    def finish(self) -> None:
        self._wait(wire.Finished)
        self.agent.close()

    # ------------------------------------------------------------ what it wrote

    def entries(self) -> list[dict[str, Any]]:
        path = self.out / "entries"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines]

    def of_rank(self, rank: int) -> list[dict[str, Any]]:
        """In the order of generations."""
        found = [entry for entry in self.entries() if entry["rank"] == rank]
        return sorted(found, key=lambda entry: entry["generation"])


def final(out: Path, rank: int = 0) -> dict[str, torch.Tensor]:
    state = torch.load(out / f"final-{rank}.pt", map_location="cpu", weights_only=True)
    found = {f"net.{name}": value for name, value in state["net"].items()}
    for index, slots in state["optimizer"]["state"].items():
        for name, value in slots.items():
            found[f"optimizer.{index}.{name}"] = value
    return found


def assert_same_bits(out: Path, other: Path, ranks: range) -> None:
    expected = final(other)
    for rank in ranks:
        mine = final(out, rank)
        assert mine.keys() == expected.keys()
        for name, value in expected.items():
            assert torch.equal(mine[name], value), f"rank {rank}: {name} differs"


Unbroken = Callable[..., Path]


def run_unbroken(out: Path, warm: WarmServer, place: Place, num_ranks: int, **env: str) -> Path:
    with Agent(out, warm) as agent:
        job = Job(agent, out, place, num_ranks, **env)
        job.enter()
        job.finish()
    return out
