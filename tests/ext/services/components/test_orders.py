"""An answer counts only if its process had the ordered version. The desk and the engine are
real."""

import functools
import os
import signal
import socket
import subprocess
import threading
from argparse import Namespace
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from resilient.errors import ConfigError
from resilient.ext.services.orders import KEPT_STEPS, OrderBook, Service
from resilient.ext.services.versions import WeightVersion
from resilient_run.ext.services import specs
from resilient_run.ext.services.instance import InstanceLimits
from resilient_run.ext.services.supervisor import ServiceSupervisor
from tests.ext.services.jobs import engine
from tests.jobs.launcher.harness import is_alive
from tests.support.waiting import wait_until


class Bench:
    """A desk with its engines, and two versions."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.stack, self.directory, self.lines = stack, directory, []
        self.versions = []
        for step in range(2):
            (path := directory / f"version-{step}").mkdir()
            save_file({"weight": torch.tensor([step])}, path / "model.safetensors")
            self.versions.append(WeightVersion(path.name, path, step))

    def open(self, value: str = "", answer_s: float = 60.0) -> None:
        value = value or f"{engine.COMMAND} {self.directory}/answers.txt"
        options = Namespace(service=[f"gen={value}"], nproc_per_node=1)
        options.service_port = options.service_gpus = options.service_probe = []
        found = specs.read(options, lambda: 0)
        for spec in found:
            if spec.reservation:
                self.stack.enter_context(spec.reservation)
        self.desk = ServiceSupervisor(found, InstanceLimits(60.0, answer_s))
        self.stack.enter_context(closing(self.desk)).start(str(self.directory))
        self.desk.enter(0, 1)

    def start_listed(self) -> tuple[str, subprocess.Popen]:
        with socket.create_server(("127.0.0.1", 0)) as trial:
            port = trial.getsockname()[1]
        process = subprocess.Popen(engine.COMMAND.format(port=port).split())
        self.stack.callback(self.stack.enter_context(process).kill)
        return f"http://127.0.0.1:{port}", process

    def rank(self, load=engine.load, loaded=None, timeout_s: float = 60.0) -> Service:
        self.book = OrderBook(self.desk.path, self.desk.settings)
        self.stack.callback(self.book.end_call)
        return Service("gen", self.book, (load, loaded), timeout_s, lambda: (0, True))

    def result(self, future):
        wait_until(lambda: self.lines.extend(self.desk.poll(None)) or future.done(), "an answer")
        return future.result()

    def right(self, step: int, prompt: int) -> list[list[int]]:
        digest = engine.digest_of(engine.read_tensors(self.versions[step].path))
        return [engine.answer_of(digest, prompt)]

    def at_gate(self, service: Service):
        """Return an order that is in progress, its engine's pid, and the file that lets it end."""
        gate = self.directory / "gate"
        future = service.order(engine.generate, self.versions[0], [7], str(gate))
        wait_until(lambda: list(self.directory.glob("gate.*")), "the request")
        return future, int(next(self.directory.glob("gate.*")).suffix[1:]), gate

    @property
    def num_answers(self) -> int:
        return len((self.directory / "answers.txt").read_text().splitlines())


@pytest.fixture
def bench(tmp_path):
    with ExitStack() as stack:
        yield Bench(stack, tmp_path)


def test_two_ranks_share_an_engine_and_a_known_order_does_not_run_again(bench, monkeypatch):
    monkeypatch.setenv("RANK", "3")
    bench.open()
    ranks, wanted = [bench.rank(), bench.rank()], [(n % 2, n // 4, n) for n in range(8)]
    for _ in range(2):
        futures = [ranks[r].order(engine.generate, bench.versions[v], [n]) for r, v, n in wanted]
        assert list(map(bench.result, futures)) == [bench.right(v, n) for _, v, n in wanted]
        futures[0].result().clear()
        bench.book.end_call()
    assert bench.num_answers == 8
    for _ in range(KEPT_STEPS + 1):
        bench.book.note_commit()
    bench.result(ranks[1].order(engine.generate, bench.versions[0], [1]))
    assert bench.num_answers == 9
    variables = engine.ask(ranks[0].addresses[0], "environment")
    assert "RANK" not in variables and variables["CUDA_VISIBLE_DEVICES"] == ""
    [instance] = bench.desk.describe()
    bench.desk.close()
    assert not is_alive(instance["pid"])


@pytest.mark.parametrize(
    ("signum", "limits", "line"),
    [
        (signal.SIGKILL, (60, 60), "has died (Killed)"),
        pytest.param(signal.SIGSTOP, (3, 60), "no probe in 3 s", marks=pytest.mark.slow),
        pytest.param(0, (60, 3), "no order in 3 s", marks=pytest.mark.slow),
    ],
)
def test_the_retry_of_a_client_does_not_get_the_first_weights(bench, signum, limits, line):
    bench.open(answer_s=limits[0])
    future, pid, gate = bench.at_gate(bench.rank(timeout_s=limits[1]))
    os.kill(pid, signum)
    wait_until(lambda: not is_alive(pid), "the end of the engine")
    gate.touch()
    assert bench.result(future) == bench.right(0, 7)
    assert line in bench.lines[0] and bench.desk.restarts == {"gen": 1}


def test_a_load_or_a_change_that_does_not_end_costs_the_engine_its_process(bench):
    def load(address, version):
        pids.append(bench.desk.describe()[0]["pid"])
        if len(pids) == 1:
            raise TimeoutError("slow")  # the engine may still be loading
        engine.load(address, version)

    bench.open()
    pids, service = [], bench.rank(load)
    assert bench.result(service.order(engine.generate, bench.versions[1], [0])) == bench.right(1, 0)
    assert len(set(pids)) == 2 and "failed (TimeoutError: slow)" in bench.lines[0]
    port = int(service.addresses[0].rpartition(":")[2])
    with bench.book.changing(port), bench.book.changing(port + 1):
        pass
    with pytest.raises(KeyError), bench.book.changing(port):
        raise KeyError
    wait_until(lambda: not is_alive(pids[1]), "the end of the engine")
    assert bench.desk.restarts == {"gen": 2}


def test_a_load_for_a_dead_engine_does_not_reach_the_orders_of_the_next_one(bench):
    def load(address, version):
        if not pids:
            pids.append(bench.desk.describe()[0]["pid"])
            os.kill(pids[0], signal.SIGKILL)
            may_go_on.wait()
        engine.load(address, version)

    def is_held() -> bool:
        bench.lines += bench.desk.poll(None)
        return "call of load=" in str(bench.lines)

    bench.open()
    pids, may_go_on, service = [], threading.Event(), bench.rank(load)
    bench.stack.callback(may_go_on.set)
    futures = [service.order(engine.generate, version, [0]) for version in bench.versions]
    wait_until(is_held, "the next process", lambda: str(bench.lines))
    assert not any(future.done() for future in futures)
    may_go_on.set()
    assert list(map(bench.result, futures)) == [bench.right(0, 0), bench.right(1, 0)]


def cut_stream(address: str, path: str) -> str:
    """Stand for a client that takes the end of its connection for that of the answer."""
    if not os.path.exists(path):
        return "whole"
    pid = int(Path(path).read_text())
    os.unlink(path)
    os.kill(pid, signal.SIGKILL)
    return "cut"


def test_an_answer_that_the_death_of_its_engine_has_cut_does_not_count(bench):
    bench.open()
    service, path = bench.rank(), bench.directory / "pid"
    bench.result(service.order(engine.generate, None, [0]))
    path.write_text(str(bench.desk.describe()[0]["pid"]))
    assert bench.result(service.order(cut_stream, None, str(path))) == "whole"


def test_an_order_that_cannot_run_costs_no_engine_its_process(bench):
    bench.open()
    running, _, gate = bench.at_gate(service := bench.rank())
    cancelled = service.order(engine.generate, bench.versions[1], [0])
    late = service.order(engine.generate, WeightVersion("gone", bench.directory / "gone", 2), [0])
    wait_until(lambda: bench.desk.describe()[0]["num_orders"] == 3, "the orders")
    assert cancelled.cancel()
    gate.touch()
    with pytest.raises(ConfigError, match=r"step 2.*no longer kept"):
        bench.result(late)
    assert bench.result(service.order(engine.generate, bench.versions[1], [1])) == bench.right(1, 1)
    assert running.result() == bench.right(0, 7) and bench.desk.restarts == {"gen": 0}


def describe(address: str, mask: torch.Tensor) -> tuple[list[int], int]:
    return mask[0].nonzero().flatten().tolist(), mask.untyped_storage().nbytes() // mask.nbytes


def test_a_tensor_counts_with_each_bit_and_without_its_base(bench):
    bench.open()
    service, masks = bench.rank(), torch.zeros(2, 8, 1024, dtype=torch.int64)
    for mask, ones in zip(masks, ([0, 1022], [1, 1021]), strict=True):  # their sums are equal
        mask[0, ones] = 1
        assert bench.result(service.order(describe, None, mask)) == (ones, 1)


def fail(address: str, path: str, is_outage: bool) -> None:
    with open(path, "a") as file:
        file.write(".")
    raise ConnectionError if is_outage else NameError


@pytest.mark.parametrize(("error", "num_calls"), [(NameError, 1), (ConnectionError, 3)])
def test_an_error_at_a_healthy_engine_reaches_the_script(bench, error, num_calls):
    bench.open()
    service, path = bench.rank(), bench.directory / "calls"
    for round_number in 1, 2:  # an error is not kept
        with pytest.raises(error):
            bench.result(service.order(fail, None, str(path), error is ConnectionError))
        assert path.read_text() == "." * num_calls * round_number
    assert bench.desk.restarts == {"gen": 0}


def test_the_order_of_a_listed_engine_that_dies_in_a_load_goes_to_another_one(bench):
    def load(address, version):
        if len(living) == 2:
            (process := living.pop(address)).kill()
            process.wait()
        engine.load(address, version)

    living = dict(bench.start_listed() for _ in range(2))
    bench.open(",".join(living))
    future = bench.rank(load, engine.loaded, 9999).order(engine.generate, bench.versions[1], [0])
    assert bench.result(future) == bench.right(1, 0)


def test_a_listed_engine_must_name_its_version(bench):
    address, _ = bench.start_listed()
    bench.open(address)
    with pytest.raises(ConfigError, match="needs loaded="):
        bench.rank()
    future, _, gate = bench.at_gate(service := bench.rank(loaded=engine.loaded))
    engine.load(address, bench.versions[1])  # no probe can see this
    gate.touch()
    assert bench.result(future) == bench.right(0, 7)
    bench.desk.enter(0, 2)
    with pytest.raises(ConfigError, match="for each node"):
        bench.result(service.order(engine.generate, bench.versions[1], [0]))
    assert bench.result(service.order(engine.generate, None, [0]))


def test_the_nodes_divide_a_list(bench):
    bench.open(",".join(f"http://127.0.0.{number}:1" for number in range(1, 6)))
    bench.desk.enter(1, 2)

    def hosts() -> list[str]:
        return [instance["address"][-3] for instance in bench.desk.describe()]

    wait_until(lambda: hosts() == ["2", "4"], "the share of the second node", hosts)


def test_an_order_that_cannot_be_compared_is_refused(bench):
    bench.open("http://127.0.0.1:1")
    service = bench.rank(load=None)
    for arguments, line in [
        ((lambda address: address, None), "top level"),
        ((functools.wraps(fail)(lambda address: 0), None), "top level"),
        ((engine.generate, None, object()), r"cannot compare args.0 \(builtins.object\)"),
        ((engine.generate, bench.versions[0]), "needs load="),
    ]:
        with pytest.raises(ConfigError, match=line):
            service.order(*arguments)
