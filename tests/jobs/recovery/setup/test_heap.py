"""A rank on the CPU uses its freed memory again. Other processes keep the usual `malloc`."""

import json
import platform

import pytest

from tests.support.forms import slow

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
    job.protect(state=resilient.State(count=0))
    job.commit()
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
