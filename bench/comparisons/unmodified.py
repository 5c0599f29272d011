"""Measures what a killed rank and a frozen rank cost timm's train.py under resilient-run,
torchrun, NVIDIA's ft_launcher and DLRover.

The script trains ResNet-18 on two CPU ranks, and resumes by itself from its last epoch. Each time
runs from the signal to the first step that the restarted script logs. The peers poll their ranks
every 0.1 s. A frozen job uses no processor, so it is left waiting while the next launcher runs.
All launchers run a copy of the script without `device_ids`, which DDP refuses on CPUs.

Each job gets namespaces with only a loopback interface, because the peers listen on all addresses,
and DLRover ends processes by their names. This needs root.

    python -m bench.comparisons.unmodified timm/train.py --nvrx PYTHON --dlrover PYTHON
"""

import random
import shlex
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
from PIL import Image

from bench.harness import FRESH_STORE, OUTPUT, environment, parser_for, scratch, wait_for

BATCH_SIZE, STEPS_PER_EPOCH, IMAGE_SIZE = 8, 10, 64
SETTLE_S = 6.0
"""A job trains this long before each fault. resilient-run prepares its restarts meanwhile."""
ALONE = "unshare --net --uts --ipc --pid --fork --mount-proc --kill-child sh -c"
LOOPBACK = "ip link set lo up && hostname localhost && mount -t tmpfs tmpfs /dev/shm"
RESTARTS = "--nproc-per-node=2 --max-restarts=9 --monitor-interval=0.1"


def launchers(nvrx: str | None, dlrover: str | None) -> dict[str, str]:
    """Return the shell command of each launcher. The arguments are the Pythons of the peers."""
    python = shlex.quote(sys.executable)
    found = {"torchrun": f"{python} -m torch.distributed.run --standalone {RESTARTS}"}
    if nvrx:
        found["ft_launcher"] = (
            f"{shlex.quote(nvrx)} -m nvidia_resiliency_ext.fault_tolerance.launcher {RESTARTS} "
            "--rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:29400"
        )
    if dlrover:  # dlrover-run 0.6.1 cannot start its master itself with a recent torch
        its_python = shlex.quote(dlrover)
        found["DLRover"] = (
            f"({its_python} -m dlrover.python.master.main --port 29300 --node_num 1 --job_name "
            "bench --platform local &) && DLROVER_MASTER_ADDR=127.0.0.1:29300 "
            f"{its_python} -m dlrover.trainer.torch.main --nnodes=1 {RESTARTS}"
        )
    return found | {"resilient-run": f"{python} -m resilient_run --standalone {RESTARTS}"}


def write_images(directory: Path) -> None:
    draw = random.Random(0)
    for split, num_images in ("train", 2 * BATCH_SIZE * STEPS_PER_EPOCH), ("validation", 4):
        for index in range(num_images):
            (folder := directory / split / str(index % 2)).mkdir(parents=True, exist_ok=True)
            pixels = draw.randbytes(3 * IMAGE_SIZE**2)
            Image.frombytes("RGB", (IMAGE_SIZE, IMAGE_SIZE), pixels).save(folder / f"{index}.jpg")


class TimmJob:
    """One launcher with the script.

    Attributes:
        attempts: the times at which each start of the script has logged its steps.
    """

    def __init__(self, launcher: str, script: Path, data: Path, out: Path) -> None:
        out.mkdir()
        self._out, self.attempts = out, list[list[float]]()
        arguments = (
            f"--data-dir={data} --output={out} --experiment=run --resume=auto --device=cpu "
            f"--model=resnet18 --num-classes=2 --img-size={IMAGE_SIZE} --batch-size={BATCH_SIZE} "
            "--workers=0 --no-prefetcher --log-interval=1 --checkpoint-hist=1 --epochs=100000"
        )
        command = f"{LOOPBACK} && {launcher} {shlex.quote(str(script))} {arguments}"
        variables = environment(TMPDIR=str(out), GLOO_SOCKET_IFNAME="lo", CUDA_VISIBLE_DEVICES="")
        self._process = subprocess.Popen(
            [*ALONE.split(), command],
            env=variables | (FRESH_STORE if "torch.distributed.run" in launcher else {}),
            cwd=out,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        with (self._out / OUTPUT).open("wb", buffering=0) as output:
            for line in self._process.stdout or ():
                if b"Scheduled epochs" in line:
                    self.attempts.append([])
                elif b"Train: " in line:
                    self.attempts[-1].append(time.monotonic())
                output.write(line)

    def steps_of(self, attempt: int) -> list[float]:
        return self.attempts[attempt] if attempt < len(self.attempts) else []

    def wait_steps(self, attempt: int, number: int) -> list[float]:
        def find() -> list[float]:
            return steps if len(steps := self.steps_of(attempt)) >= number else []

        return wait_for(find, self._out, f"step {number}", has_failed=self._process.poll)

    def hit(self, attempt: int, signum: int) -> float:
        """Send rank 1 a signal in the middle of an epoch after the first, and return the time."""
        number = STEPS_PER_EPOCH * 3 // 2
        while (steps := self.wait_steps(attempt, number))[-1] - steps[0] < SETTLE_S:
            number += STEPS_PER_EPOCH
        (rank,) = filter(is_second_rank, psutil.Process(self._process.pid).children(recursive=True))
        rank.send_signal(signum)
        return time.monotonic()

    def close(self) -> None:
        below = psutil.Process(self._process.pid).children() if self._process.poll() is None else []
        self._process.kill()  # its namespace ends with it
        self._process.wait()
        psutil.wait_procs(below, timeout=10)


def is_second_rank(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        command = " ".join(process.cmdline())
        is_started = process.environ().get("RANK") == "1" and "--data-dir" in command
        return is_started or command.startswith("rank 1: ")
    return False


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("script", type=Path, help="train.py of timm 1.1.0 or later")
    parser.add_argument("--nvrx", help="a Python with timm and nvidia-resiliency-ext")
    parser.add_argument("--dlrover", help="a Python with timm and dlrover")
    parser.add_argument("--kills", type=int, choices=range(1, 9), default=2)
    parser.add_argument("--patience", type=float, default=45, help="seconds for a frozen rank")
    parser.add_argument("--only", nargs="+", help="the names of some launchers")
    args = parser.parse_args()
    frozen: dict[str, tuple[TimmJob, float]] = {}
    with scratch() as directory, ExitStack() as jobs:
        write_images(data := directory / "images")
        script = directory / "train.py"
        script.write_text(args.script.read_text().replace("device_ids=[device]", "device_ids=None"))
        for name, launcher in launchers(args.nvrx, args.dlrover).items():
            if args.only and name not in args.only:
                continue
            job = TimmJob(launcher, script, data, directory / name)
            jobs.callback(job.close)
            for attempt in range(args.kills):
                killed_s = job.hit(attempt, signal.SIGKILL)
                took_s = job.wait_steps(attempt + 1, 1)[0] - killed_s
                print(f"{name}: the next step comes {took_s:.2f} s after a kill", flush=True)
            frozen[name] = job, job.hit(args.kills, signal.SIGSTOP)
        for name, (job, frozen_s) in frozen.items():
            while not job.steps_of(args.kills + 1) and time.monotonic() < frozen_s + args.patience:
                time.sleep(0.1)
            if steps := job.steps_of(args.kills + 1):
                print(f"{name}: the next step comes {steps[0] - frozen_s:.1f} s after a freeze")
            else:
                print(f"{name}: no step within {time.monotonic() - frozen_s:.0f} s after a freeze")


if __name__ == "__main__":
    main()
