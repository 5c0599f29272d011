"""A stand-in for `vllm serve`, which receives its weights with vLLM's own code.

It follows the rules of vLLM 0.35 for the order of the requests and for the labels. Its engine does
one thing at a time, and /health does not ask the engine. It has no model: the completions are
random tokens, whose seed is the prompt with all bits of the weights. So a generation with any other
weights changes the training.

The file OUT/faults.json maps "MOMENT@STEP" to a fault. Each fault happens once, and leaves the file
OUT/happened-MOMENT@STEP. Each process appends what it does to OUT/server.txt.
"""

import argparse
import hashlib
import json
import math
import os
import random
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import torch

from tests.jobs.recovery.inference import transfer_only

transfer_only.install()
from vllm.distributed.device_communicators.pynccl import PyNcclCommunicator  # noqa: E402
from vllm.distributed.weight_transfer import nccl_common, packed_tensor  # noqa: E402

parser = argparse.ArgumentParser()
parser.add_argument("out", type=Path)
parser.add_argument("port", type=int)
ARGS = parser.parse_args()
NUM_TOKENS = 24
DEVICE = torch.device("cuda", torch.cuda.device_count() - 1)


def note(*words: object) -> None:
    with (ARGS.out / "server.txt").open("a") as file:
        print(*words, file=file)


def reach(moment: str) -> bool:
    """Cause the fault that is due. Return whether it has killed a rank."""
    step = ARGS.out / "step"
    place = f"{moment}@{step.read_text() if step.exists() else 0}"
    fault = json.loads((ARGS.out / "faults.json").read_text()).get(place)
    if fault is None or (mark := ARGS.out / f"happened-{place}").exists():
        return False
    mark.write_text(str(os.getpid()))
    if fault == "hang":  # /health still answers
        threading.Event().wait()
    kind, _, rank = fault.partition(" rank ")
    pid = int((ARGS.out / f"pid-{rank}").read_text()) if rank else os.getpid()
    os.kill(pid, {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}[kind])
    return bool(rank)


class Engine:
    """Each public method answers the request with its name."""

    def __init__(self) -> None:
        self.label, self.lock, self.aborted = "default", threading.Lock(), threading.Event()
        self._weights: dict[str, torch.Tensor] = {}
        self._group: Any = None
        self._is_updating = False

    def init_weight_transfer_engine(self, init_info: dict) -> None:
        if self._group is not None:
            self._group.destroy()
        reach("link")
        address = init_info["master_address"], init_info["master_port"]
        self._group = nccl_common.stateless_init_process_group(*address, 1, 2, DEVICE)

    def start_weight_update(self) -> None:
        assert not self._is_updating, "an update is active"
        self._is_updating = True

    def update_weights(self, update_info: dict) -> None:
        def load(tensors: list[tuple[str, torch.Tensor]]) -> None:
            self._weights.update((name, tensor.cpu()) for name, tensor in tensors)

        assert self._is_updating and self._group is not None, "no update is active"
        if reach("update"):
            threading.Event().wait()  # a large model would not arrive before the rank is gone
        kinds = (getattr(torch, name) for name in update_info["dtype_names"])
        layouts = zip(update_info["shapes"], kinds, strict=True)
        expected = zip(update_info["names"], layouts, strict=True)
        packed_tensor.packed_nccl_broadcast_consumer(expected, self._group, 0, load, device=DEVICE)
        torch.cuda.synchronize()
        is_finite = all(tensor.isfinite().all() for tensor in self._weights.values())
        note("received", "finite" if is_finite else "poisoned")

    def finish_weight_update(self, weight_version: str | None = None) -> None:
        assert self._is_updating, "no update is active"
        self._is_updating, self.label = False, weight_version or self.label

    def reset_prefix_cache(self) -> dict:
        return {"success": True}

    reset_encoder_cache = reset_prefix_cache

    def completions(self, prompt: list[list[int]], n: int, max_tokens: int, **_: object) -> dict:
        self.aborted.clear()
        if reach("generation"):
            self.aborted.wait()  # a long generation
        digest = hashlib.sha256()
        for name, tensor in sorted(self._weights.items()):
            digest.update(name.encode() + tensor.numpy().tobytes())
        note("generated", digest.hexdigest())
        choices = []
        for opening in prompt:
            generator = random.Random(f"{digest.hexdigest()} {opening}")
            for _ in range(n):
                tokens = generator.choices(range(2, NUM_TOKENS), k=max_tokens)
                logprobs = {
                    "tokens": [f"token_id:{token}" for token in tokens],
                    "token_logprobs": [-math.log(NUM_TOKENS)] * max_tokens,
                    "top_logprobs": [None] * max_tokens,
                }
                choice = {"prompt_token_ids": opening, "token_ids": tokens, "logprobs": logprobs}
                choices.append(choice)
        return {"choices": choices}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        model = {"logprobs_mode": "processed_logprobs", "return_sampling_mask": False}
        config = {"weight_transfer_config": {}, "lora_config": None}
        config["model_config"] = model | {"quantization": None}
        answers = {
            "/health": {},
            "/v1/models": {"data": [{"id": "policy"}]},
            "/get_world_size": {"world_size": 1},
            "/server_info": {"vllm_config": config},
            "/weight_info": {"weight_version": ENGINE.label},
        }
        self.answer(200, answers[self.path.partition("?")[0]])

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        if self.path == "/abort_requests":
            ENGINE.aborted.set()
            return self.answer(200, {})
        try:
            with ENGINE.lock, torch.cuda.device(DEVICE):
                answer = 200, getattr(ENGINE, self.path.rpartition("/")[2])(**body)
        except Exception as error:
            answer = 500, repr(error)
        self.answer(*answer)

    def answer(self, status: int, value: object) -> None:
        data = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        pass


def warm_up(*args: Any) -> Any:
    """Make the first collective of a new communicator, for which rank 0 waits in a constructor."""
    reach("warm-up")
    return ALL_REDUCE(*args)


ALL_REDUCE, PyNcclCommunicator.all_reduce = PyNcclCommunicator.all_reduce, warm_up
ENGINE = Engine()
note("started", os.getpid())
ThreadingHTTPServer(("127.0.0.1", ARGS.port), Handler).serve_forever()
