"""Each call of `resilient drain` has one answer, whichever leader gives it."""

import asyncio

import msgspec

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Status, WorkerReport
from resilient_run.builtin.drain import DrainRequests
from resilient_run.commands import tools
from resilient_run.core.agent.control import ControlSocket, DrainCommand
from tests.unit.decisions.job import CONFIG, training


def test_a_client_gets_only_the_answer_to_its_own_command(tmp_path, capsys):
    async def drain() -> int:
        loop, requests = asyncio.get_running_loop(), asyncio.Queue()
        drains = DrainRequests("n0", requests.put_nowait)
        server = ControlSocket(str(tmp_path), {DrainCommand: drains.serve})
        server.start(loop)
        client = loop.run_in_executor(None, tools.main, ["drain", "n1", str(tmp_path)])
        command = (await requests.get()).command
        drains.answer(ev.AnswerRelease("n1", "n0", command + 1, "an older one"))
        drains.answer(ev.AnswerRelease("n1", "n0", command, "this one"))
        server.close(loop)
        return await client

    assert asyncio.run(drain()) == 1
    assert capsys.readouterr().err.endswith("this one\n")


def test_a_new_leader_knows_the_answers_since_the_last_plan():
    job = training(CONFIG)
    job.report("n0", ev.ReleaseRequested("n7", "n0", 1))
    (answer,) = job.core.answers
    job.reports.pop()  # the rendezvous does not keep such a request
    job.elect("n1")
    for member in job.published.plan.members:
        report = WorkerReport(member.worker, status=Status.RESTORED, slot=member.slot, generation=0)
        inventory = job.inventory(member.slot.node, managed=True)
        job.report(member.slot.node, msgspec.structs.replace(inventory, workers=(report,)))
    assert job.core.answers == (answer,)
