"""Trains with TRL and the server of server_script.py, with `resilient` or with plain TRL.

The server causes most faults. It finds the step in OUT/step, and the ranks in OUT/pid-RANK.
"""

import argparse
import os
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import psutil
import torch

from tests.jobs.recovery.inference import transfer_only
from tests.support.waiting import wait_until

transfer_only.install()
import trl  # noqa: E402
from datasets import Dataset  # noqa: E402
from peft import LoraConfig  # noqa: E402
from tokenizers import Tokenizer, models, pre_tokenizers  # noqa: E402
from transformers import (  # noqa: E402
    PreTrainedTokenizerFast,
    Qwen2Config,
    Qwen2ForCausalLM,
    TrainerCallback,
)
from trl.generation import vllm_generation  # noqa: E402
from trl.generation.vllm_client import VLLMClient  # noqa: E402

import resilient  # noqa: E402

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--port", type=int, required=True)
parser.add_argument("kind", choices=["GRPO", "RLOO"])
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--lora", action="store_true")
parser.add_argument("--evaluate", action="store_true")
parser.add_argument("--swap", help="the step in which a new server answers the generation")
ARGS = parser.parse_args()
if ARGS.plain:  # TRL then sends the weights itself, as it does to a server before 0.33
    vllm_generation.is_vllm_available = lambda min_version=None: min_version is None
WORDS = ["<pad>", "<eos>", *(f"w{number}" for number in range(22))]
Trainer, Config = getattr(trl, f"{ARGS.kind}Trainer"), getattr(trl, f"{ARGS.kind}Config")


def save_model() -> str:
    torch.manual_seed(0)
    # The weights exceed the buffer of a socket, so that an emulated broadcast waits for the server.
    sizes = {"vocab_size": 24, "hidden_size": 16, "intermediate_size": 4096, "num_hidden_layers": 1}
    config = Qwen2Config(**sizes, num_attention_heads=2, num_key_value_heads=2)
    Qwen2ForCausalLM(config).save_pretrained(path := ARGS.out / f"model-{os.getpid()}")
    return str(path)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def servers() -> list[int]:
    lines = (ARGS.out / "server.txt").read_text().splitlines()
    return [int(line.split()[1]) for line in lines if line.startswith("started")]


def generate_after_swap(client: VLLMClient, *args: object, **kwargs: object) -> dict:
    """Replace the server between an update and its generation, so that no request fails."""

    def listens() -> bool:
        new = servers()[-1]
        return new != old and any(
            c.status == "LISTEN" for c in psutil.Process(new).net_connections()
        )

    mark = ARGS.out / f"happened-swap@{ARGS.swap}"
    if (ARGS.out / "step").read_text() == ARGS.swap and not mark.exists():
        mark.open("a").close()  # a recovery hides other new files
        os.kill(old := servers()[-1], signal.SIGKILL)
        wait_until(listens, "a new server listens")
    return GENERATE(client, *args, **kwargs)


GENERATE, VLLMClient.generate = VLLMClient.generate, generate_after_swap
MODEL, GROUP_PORT = save_model(), free_port()


class NotesStep(TrainerCallback):
    def on_step_begin(self, args, state, control, **_: object) -> None:
        if state.is_world_process_zero:
            (ARGS.out / "step").write_text(str(state.global_step))

    on_step_end = on_step_begin  # an evaluation has the weights of the next step


def reward(completion_ids: list[list[int]], **_: object) -> list[float]:
    return [sum(tokens) / len(tokens) for tokens in completion_ids]


def main(job: resilient.Job) -> None:
    (ARGS.out / f"pid-{job.rank}").write_text(str(os.getpid()))
    options = {
        "bf16": False, "gradient_checkpointing": False, "optim": "adamw_torch",
        "learning_rate": 0.01, "max_steps": ARGS.steps, "per_device_train_batch_size": 4,
        "num_generations": 4, "max_completion_length": 4, "save_strategy": "no",
        "logging_steps": 1, "report_to": "none", "disable_tqdm": True, "fsdp": ARGS.fsdp or None,
        "use_vllm": True, "vllm_mode": "server", "vllm_server_host": "127.0.0.1",
        "vllm_server_port": ARGS.port, "vllm_group_port": GROUP_PORT,
        "eval_strategy": "steps" if ARGS.evaluate else "no", "eval_steps": 2,
    }  # fmt: skip
    words = Tokenizer(models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<pad>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    torch.manual_seed(0)  # for the first values of the adapter
    trainer = Trainer(
        model=MODEL,
        reward_funcs=reward,
        args=Config(str(ARGS.out), **options),
        train_dataset=Dataset.from_dict({"prompt": WORDS[2:]}),
        eval_dataset=Dataset.from_dict({"prompt": WORDS[2:6]}),
        processing_class=PreTrainedTokenizerFast(
            tokenizer_object=words, pad_token="<pad>", eos_token="<eos>"
        ),
        peft_config=LoraConfig(r=2, task_type="CAUSAL_LM") if ARGS.lora else None,
        callbacks=[NotesStep()],
    )
    if not ARGS.plain:
        job.mark_handled("tests.support.clock")
        job.adapt(trainer)
    trainer.train()
    state = {
        name: tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
        for name, tensor in trainer.model.state_dict().items()
    }
    logs = {
        name: [entry[name] for entry in trainer.state.log_history if name in entry]
        for name in ("reward", "eval_reward")
    }
    torch.save({"model": state, **logs}, ARGS.out / f"final-{job.rank}.pt")


if ARGS.plain:
    main(SimpleNamespace(rank=int(os.environ["RANK"])))
else:
    resilient.train(main)()
