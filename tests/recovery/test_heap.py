"""A rank on the CPU uses its freed memory again. Other processes keep the usual `malloc`."""

from __future__ import annotations

import json
import platform

import pytest

from tests.forms import slow

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")

SCRIPT = """
import json, os, subprocess, sys, resilient

KEEPS = '''
def resident_bytes():
    return int(open("/proc/self/status").read().partition("RssAnon:")[2].split()[0]) * 1024

def keeps(size=100 << 20):
    block = b"1" * size
    before = resident_bytes()
    del block
    return before - resident_bytes() < size / 2
'''
exec(KEEPS)

@resilient.train
def main(job):
    found = {"rank": keeps()}
    of_rank = resident_bytes()
    if not (pid := os.fork()):
        has_inherited = found["rank"] and resident_bytes() > of_rank - (50 << 20)
        os._exit(has_inherited or keeps(200 << 20))
    found["fork"] = bool(os.waitpid(pid, 0)[1])
    found["program"] = bool(subprocess.call([sys.executable, "-c", KEEPS + "exit(keeps())"]))
    print(json.dumps(found))

main()
"""


@pytest.mark.parametrize(
    ("variables", "keeps"),
    [({}, True), ({"GLIBC_TUNABLES": ""}, False), slow({"MALLOC_ARENA_MAX": "4"}, False)],
)
def test_only_a_rank_keeps_freed_memory(launch, tmp_path, variables, keeps):
    script = tmp_path / "heap.py"
    script.write_text(SCRIPT)
    run = launch("--spares=0", script=script, num_ranks=1, env=variables).wait()
    assert run.code == 0, run.text()
    assert json.loads(run.stdout) == {"rank": keeps, "fork": False, "program": False}


LARGE_SCRIPT = """
import os, signal, psutil, torch, resilient
from pathlib import Path
from tests.waiting import wait_until

def resident_bytes():
    return psutil.Process().memory_info().rss

def borrowed_bytes(process):
    text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
    return int(text.partition("LazyFree:")[2].split()[0]) * 1024

@resilient.train
def main(job):
    before = resident_bytes()
    ballast = torch.ones(600 << 20, dtype=torch.uint8)
    if job.rank == 0:
        print(resident_bytes() - before, flush=True)
    job.protect()
    job.commit()
    if job.generation == 0 and job.rank == 0:
        siblings = psutil.Process().parent().children
        wait_until(lambda: max(map(borrowed_bytes, siblings())) > ballast.nbytes, "a warm spare")
        os.kill(os.getpid(), signal.SIGKILL)
    torch.distributed.barrier()

main()
"""


@pytest.mark.slow
def test_a_replacement_finds_its_memory_ready(launch, tmp_path):
    """The spare only borrows this memory, so the kernel could take it back."""
    script = tmp_path / "large.py"
    script.write_text(LARGE_SCRIPT)
    run = launch(script=script, num_ranks=2).wait()
    assert run.code == 0, run.text()
    first, replacement = map(int, run.stdout.split())
    assert first > 500 << 20 and replacement < 50 << 20, run.text()
