"""`resilient doctor --node-test`, which runs the node test of a job without a job.

The command takes the options of `resilient-run`, and runs the test as an agent does. So it uses the
interfaces and the devices that a job with these options would use.

The nodes need no leader. The node of the endpoint opens a TCPStore, and names it in a rendezvous
to the nodes that know the secret. Each of them appends its name there, and later its answer. This
node then prints the verdict on all nodes.
"""

import argparse
import asyncio
import os
import select
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import msgspec

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Slot
from resilient.core.resolver import without_name_servers
from resilient.core.stderr import one_line, say
from resilient.errors import ConfigError, RendezvousError
from resilient.ext.machines.messages import MachineConfig, NodeResult, NodeTested, RunNodeTest
from resilient_run.commands import doctor, run
from resilient_run.core.network.endpoints import join_host_port, split_host_port
from resilient_run.core.network.ports import listen
from resilient_run.core.rendezvous import NodeArrived
from resilient_run.core.rendezvous.tcp.served import open_served
from resilient_run.core.threads import in_thread
from resilient_run.core.zygote import zygote
from resilient_run.ext.machines import node_test
from resilient_run.ext.machines.health.checks import text_of
from resilient_run.health.checks import Check, HealthVerdict

if TYPE_CHECKING:
    from torch.distributed import TCPStore

    from resilient_run.core.workers.process import ZygoteChannel
    from resilient_run.options import Options

POLL_S = 0.1
LINGER_S = 5.0
"""The time for a value to cross the store."""
LEASE_S = 86400.0
"""The lease of the serving node lasts longer than any test, so nobody has to renew it."""


class NodeAnswer(msgspec.Struct, frozen=True):
    """The results of a node in the node test and in its health checks.

    Attributes:
        unfit: the health checks that exclude the node, or one of its slots.
    """

    node: str
    result: NodeResult
    unfit: tuple[str, ...]


def main(argv: Sequence[str] | None = None) -> int:
    """Return 0 if all nodes have passed, 1 if not, and 2 after a mistake of the user."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--json", action="store_true")
    own, arguments = parser.parse_known_args(argv)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    try:
        with zygote.without_threads():
            options = _parse(arguments)
        from resilient_run.core.workers.process import ZygoteChannel

        started = zygote.start(options.launch)
        assert isinstance(started, tuple)  # nobody asks this zygote for a worker
        with closing(ZygoteChannel(*started)) as channel:
            return 0 if _run(options, channel, as_json=own.json) else 1
    except ConfigError as error:
        say(str(error))
        return 2
    except (OSError, RendezvousError, RuntimeError) as error:  # the last one is of torch's store
        say(f"the node test has no result: {str(error).partition(os.linesep)[0]}")
        return 1
    except KeyboardInterrupt:
        return 130


def _parse(arguments: Sequence[str]) -> Options:
    from resilient_run.options import count_devices

    defaults = ["--rdzv-backend=c10d"]
    with suppress(ValueError):  # there is no GPU
        defaults.append(f"--nproc-per-node={max(1, count_devices('gpu'))}")
    options = run.parse([*defaults, *arguments, __file__])
    if options.launch.arguments:
        raise ConfigError(f"--node-test takes no script: remove {options.launch.target}")
    if options.rendezvous.backend != "c10d" or options.config.max_nodes < 2:
        raise ConfigError(
            "--node-test needs several nodes, which meet at one of them: run it under srun, or add "
            "--nnodes N --rdzv-endpoint HOST:PORT on each node"
        )
    if not MachineConfig.of(options.config).node_test_timeout_s:
        raise ConfigError("--node-test needs a --node-test-timeout above 0")
    return options


def _run(options: Options, channel: ZygoteChannel, *, as_json: bool) -> bool:
    """Take part in the test, and return whether all nodes have passed."""
    config = options.config
    checks = doctor.check_node(options.checkpoint_dir, options.health_check, options.long_check)
    unfit = [check for check in checks if check.verdict is HealthVerdict.EXCLUDE]
    select.select([channel.socket], [], [])
    if (reply := channel.receive()) and isinstance(reply[0], zygote.ImportsDone) and reply[0].error:
        raise ConfigError(reply[0].error)
    store, serves = _open_store(options)

    def gather(key: str, line: str, count: int, timeout_s: float) -> list[bytes]:
        """Add a line to a key. On the serving node, wait for all lines, and return them."""
        store.append(key, line + "\n")  # type: ignore[attr-defined]
        num_lines = store.add(f"number of {key}", 1)
        if serves and num_lines < count:
            _wait_until(lambda: store.add(f"number of {key}", 0) >= count, timeout_s)
        return store.get(key).splitlines() if serves else []

    names = gather("names", options.node, config.max_nodes, config.rendezvous_timeout_s)
    if serves:
        store.set("ring", msgspec.json.encode(sorted({name.decode() for name in names})).decode())
    ring = msgspec.json.decode(store.get("ring"), type=list[str])
    if options.node not in ring:
        raise TimeoutError("the other nodes have begun without this one")
    order = RunNodeTest(
        0,
        node_test.rounds(ring),
        (store.host, store.port),
        MachineConfig.of(config).node_test_timeout_s,
    )
    result = asyncio.run(_test(options, channel, order, unfit)) if order.rounds else NodeResult()
    answer = msgspec.json.encode(NodeAnswer(options.node, result, tuple(map(text_of, unfit))))
    lines = gather("answers", answer.decode(), len(ring), order.timeout_s + LINGER_S)
    if serves:
        answers = [msgspec.json.decode(line, type=NodeAnswer) for line in lines]
        rows = verdicts(ring, {answer.node: answer for answer in answers}, config.max_nodes)
        has_passed = all(row.verdict in (HealthVerdict.OK, HealthVerdict.WARN) for row in rows)
        last_line = "all nodes have passed" if has_passed else "not all nodes have passed"
        doctor.show(rows, last_line, as_json=as_json)
        store.set("has passed", "yes" * has_passed)
    has_passed = bool(store.get("has passed"))
    with suppress(RuntimeError):  # the store ends as soon as the last node has written
        gather("ends", "", len(lines), LINGER_S)
    return has_passed


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    until_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < until_s:
        time.sleep(POLL_S)


def _open_store(options: Options) -> tuple[TCPStore, bool]:
    """Return a connection to the store, and whether this process serves it."""
    from torch.distributed import TCPStore

    config, found = options.config, Future[tuple[str, int | None]]()
    meeting = in_thread(asyncio.run, _meet(options, found))
    futures: list[Future[Any]] = [found, meeting]
    wait(futures, return_when=FIRST_COMPLETED)
    if not found.done():
        meeting.result()  # it has failed
    address, listening_fd = found.result()
    serves = listening_fd is not None
    timeout = timedelta(seconds=config.rendezvous_timeout_s)
    with without_name_servers():
        store = TCPStore(
            *split_host_port(address, 0),
            is_master=serves,
            wait_for_workers=False,
            timeout=timeout,
            master_listen_fd=listening_fd,
        )
    store.set_timeout(
        timeout + timedelta(seconds=2 * (MachineConfig.of(config).node_test_timeout_s + LINGER_S))
    )
    return store, serves


async def _meet(options: Options, found: Future[tuple[str, int | None]]) -> None:
    """Find the address of the store, with its listening socket if this node serves it.

    That node goes on serving the rendezvous until the process ends.
    """
    meeting = options.rendezvous
    rendezvous = await open_served(
        meeting.host,
        meeting.port,
        meeting.run_id,
        secret=meeting.secret,
        ttl_s=LEASE_S,
        is_host=meeting.is_host,
        say=say,
    )
    if rendezvous.serves:
        listening = listen(options.host, options.ports)
        address = join_host_port(*listening.getsockname()[:2])
        await rendezvous.register(options.node, options.num_slots, address=address)
        found.set_result((address, listening.detach()))
        await asyncio.Event().wait()
    timeout_s = options.config.rendezvous_timeout_s
    try:
        while not found.done():
            for change in await rendezvous.look(timeout_s=timeout_s):
                if isinstance(change, NodeArrived):
                    found.set_result((change.address, None))
            await asyncio.sleep(POLL_S)
    finally:
        await rendezvous.close()


async def _test(
    options: Options, channel: ZygoteChannel, order: RunNodeTest, unfit: Sequence[Check]
) -> NodeResult:
    from resilient_run.core.workers.logs import Logs
    from resilient_run.ext.machines.node_testing.runner import NodeTestRunner

    answer: asyncio.Future[ev.Event] = asyncio.get_running_loop().create_future()
    directory = Logs(options).run_directory
    tests = NodeTestRunner(options, channel, directory, see=answer.set_result, say=say)
    tests.begin(
        order, {Slot(options.node, check.slot) for check in unfit if check.slot is not None}, {}
    )
    event = await answer
    assert isinstance(event, NodeTested)
    return event.result


def verdicts(ring: Sequence[str], answers: Mapping[str, NodeAnswer], num_nodes: int) -> list[Check]:
    """Return one row for each node, and a further one if fewer than `num_nodes` have come."""
    found = node_test.judge({node: answer.result for node, answer in answers.items()})
    rows = []
    for node in ring:
        answer = answers.get(node, NodeAnswer(node, NodeResult(note="it has not answered"), ()))
        result = answer.result
        times = (
            f"{link.partner}: " + ("failed" if link.problem else f"{link.time_s:.2f} s")
            for link in result.links
        )
        unexplained = (link.problem for link in result.links if link.partner not in found.bad)
        failure = next(filter(None, unexplained), "")
        if node in found.bad or answer.unfit:
            verdict, reason = HealthVerdict.EXCLUDE, found.bad.get(node) or answer.unfit[0]
        elif node not in found.good or result.problem or result.note:
            outage = found.outage and f"many nodes fail the node test: {found.outage}"
            reason = (
                result.problem or outage or failure or result.note or "no other node has tested it"
            )
            verdict = HealthVerdict.UNKNOWN
        elif failure:
            verdict, reason = (
                HealthVerdict.WARN,
                f"it has passed with only one other node: {failure}",
            )
        else:
            verdict, reason = HealthVerdict.OK, ""
        rows.append(Check(one_line(node), one_line(", ".join(times)), verdict, one_line(reason)))
    if len(ring) < num_nodes:
        reading = f"{len(ring)} of {num_nodes} have come"
        reason = "start the command on all nodes, or give a longer --rendezvous-timeout"
        rows.append(Check("nodes", reading, HealthVerdict.UNKNOWN, reason))
    return rows


if __name__ == "__main__":
    sys.exit(main())
