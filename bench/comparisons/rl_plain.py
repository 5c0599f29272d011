"""The training of examples/async_rl.py with plain torch, for torchrun. It restarts everything.

Each rank starts an engine of its own, and ends it, too. A checkpoint has the model, the optimizer
and the versions that are still needed. So a restart ends with the same bits, too.
"""

import argparse
import os
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from examples import async_rl as rl
from resilient import WeightVersion

Weights = dict[str, torch.Tensor]


class Engine:
    """One llama-server, which answers in the order of the calls."""

    def __init__(self, program: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as trial:
            port = trial.getsockname()[1]
        options = f"--port {port} --models-dir {rl.MODELS} --models-max 1 -np 1 -t 1 --no-warmup"
        self.process = subprocess.Popen([program, *options.split()], stderr=subprocess.DEVNULL)
        self._address, self._step = f"http://127.0.0.1:{port}", -1
        self.pool = ThreadPoolExecutor(1)
        while self.process.poll() is None:
            with suppress(OSError):
                rl.ask(f"{self._address}/health")
                return
            time.sleep(0.02)

    def generate(self, step: int, weights: Weights, prompts: list[int]) -> list[list[int]]:
        if step != self._step:
            with TemporaryDirectory(dir=rl.MODELS.parent) as directory:
                save_file(weights, Path(directory, "model.safetensors"))
                rl.load(self._address, WeightVersion(str(step), Path(directory), step))
            self._step = step
        return rl.generate(self._address, str(step), prompts)


def weights_of(model: torch.nn.Module) -> Weights:
    found = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    return {name: tensor.clone() for name, tensor in found.items()}  # type: ignore[union-attr]


def train(args: argparse.Namespace, engine: Engine) -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    model = rl.make_model(torch.device("cpu"), args.fsdp)
    optimizer = torch.optim.Adam(model.parameters(), lr=rl.RATE)
    first, versions, checkpoint = 0, {0: weights_of(model)}, Path("checkpoint.pt")
    if args.checkpoint_every and checkpoint.exists():
        first, versions, of_model, of_optimizer = torch.load(checkpoint, weights_only=True)
        model.load_state_dict(of_model)
        optimizer.load_state_dict(of_optimizer)
    orders: dict[int, Future[list[list[int]]]] = {}
    for step in range(first, args.steps):
        if rank == 0 and args.checkpoint_every:
            Path("step.txt").write_text(f"{step}\n")
        for due in sorted({*range(step, step + rl.LAG + 1)} - orders.keys()):
            old, start = max(0, due - rl.LAG), due * rl.BATCH * size
            prompts = list(range(start + rank, start + rl.BATCH * size, size))
            orders[due] = engine.pool.submit(engine.generate, old, versions[old], prompts)
        loss, _ = rl.loss_and_reward(model, torch.tensor(orders.pop(step).result()))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        versions[step + 1] = weights_of(model)
        versions.pop(step - rl.LAG, None)
        if rank == 0 and args.checkpoint_every and (step + 1) % args.checkpoint_every == 0:
            torch.save((step + 1, versions, model.state_dict(), optimizer.state_dict()), "new.pt")
            os.replace("new.pt", checkpoint)
    rl.show_result(model)
    dist.barrier()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--program", default="llama-server")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--checkpoint-every", type=int, default=0, help="only with DDP")
    parser.add_argument("--fsdp", action="store_true")
    args = parser.parse_args()
    # Without a prefix, a restarted rank could read the address of a dead one.
    store, rank, size = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    engine = Engine(args.program)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        train(args, engine)
    finally:
        engine.pool.shutdown(wait=False, cancel_futures=True)
        engine.process.terminate()
        engine.process.wait()


if __name__ == "__main__":
    main()
