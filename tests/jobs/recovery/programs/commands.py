"""The commands of the programs, as their users write them. Each trains for `NUM_STEPS` steps."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

NUM_STEPS, NUM_RANKS = 12, 2
SETTINGS = {
    "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": NUM_STEPS,
    "learning_rate": 0.01, "lr_scheduler_type": "cosine", "logging_steps": 1, "save_steps": 4,
    "report_to": "none", "disable_tqdm": True, "optim": "adamw_torch",
}  # fmt: skip
"""An epoch has eight steps."""
ZERO_3 = {
    "train_batch_size": "auto", "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto", "gradient_clipping": "auto", "bf16": {"enabled": "auto"},
    "zero_optimization": {
        "stage": 3, "reduce_bucket_size": 10_000, "stage3_param_persistence_threshold": 100,
        "stage3_gather_16bit_weights_on_model_save": True,
    },
}  # fmt: skip
OWN_PROGRAMS = Path(sys.prefix, "bin")
NEWEST_PROGRAMS = Path(sys.prefix.removesuffix("-programs"), "bin")
"""The environment of the GPU tests has the current TRL. The other programs pin an older one."""


class Node(NamedTuple):
    """The place of a command in its job."""

    rank: int = 0
    count: int = 1
    port: int = 0

    def variables(self) -> dict[str, str]:
        return {
            "NNODES": str(self.count),
            "NODE_RANK": str(self.rank),
            "NPROC_PER_NODE": str(NUM_RANKS // self.count),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(self.port),
        }


class Command(NamedTuple):
    words: list[str]
    variables: dict[str, str]
    programs: Path = OWN_PROGRAMS
    packages: str = ""
    """A folder of the environment with further packages."""


def as_options(settings: dict[str, object]) -> list[str]:
    return [word for name, value in settings.items() for word in (f"--{name}", str(value))]


@dataclass(frozen=True)
class Program:
    """A training with LoRA and DDP, or else of the whole model in shards. It writes to `output`."""

    is_sharded: bool
    log = ""
    """The file of the program with a line of JSON for each step."""

    def command(self, inputs: Path, directory: Path, node: Node) -> Command:
        raise NotImplementedError


class LlamaFactory(Program):
    log = "trainer_log.jsonl"

    def command(self, inputs: Path, directory: Path, node: Node) -> Command:
        settings = SETTINGS | {
            "model_name_or_path": f"{inputs}/model", "dataset_dir": f"{inputs}/alpaca",
            "dataset": "words", "template": "qwen", "stage": "sft", "do_train": True,
            "output_dir": "output", "overwrite_output_dir": True, "dataloader_num_workers": 1,
            "finetuning_type": "lora", "lora_target": "all", "lora_dropout": 0.05,
        }  # fmt: skip
        if self.is_sharded:
            (directory / "zero.json").write_text(json.dumps(ZERO_3))
            settings |= {"finetuning_type": "full", "deepspeed": "zero.json", "bf16": True}
        (directory / "sft.yaml").write_text(json.dumps(settings))
        # OPTIM_TORCH would turn on expandable segments, which the emulator lacks.
        variables = node.variables() | {"FORCE_TORCHRUN": "1", "OPTIM_TORCH": "0"}
        variables["DISABLE_VERSION_CHECK"] = "1"  # the datasets that it pins fails on Python 3.14
        return Command(["llamafactory-cli", "train", "sft.yaml"], variables)


class Swift(Program):
    log = "logging.jsonl"

    def command(self, inputs: Path, directory: Path, node: Node) -> Command:
        settings = SETTINGS | {
            "model": inputs / "model", "model_type": "qwen2", "template": "qwen",
            "dataset": inputs / "alpaca/words.jsonl", "output_dir": "output",
            "dataloader_num_workers": 1, "tuner_type": "lora", "torch_dtype": "bfloat16",
            "check_model": False,  # or it would ask its hub for a newer model
        }  # fmt: skip
        if self.is_sharded:
            settings |= {"tuner_type": "full", "deepspeed": "zero2"}
        return Command(["swift", "sft", *as_options(settings)], node.variables())


@dataclass(frozen=True)
class Trl(Program):
    task: str = "sft"

    def command(self, inputs: Path, directory: Path, node: Node) -> Command:
        settings = SETTINGS | {
            "model_name_or_path": inputs / "model", "dataset_name": inputs / self.task,
            "output_dir": "output",
        }  # fmt: skip
        if self.is_sharded:  # through `accelerate launch`, whose variables choose FSDP2 and bf16
            settings |= {
                "accelerate_config": "fsdp2", "num_processes": NUM_RANKS,
                "num_machines": node.count, "machine_rank": node.rank,
                "main_process_ip": "127.0.0.1", "main_process_port": node.port,
            }  # fmt: skip
        else:
            settings |= {name.lower(): value for name, value in node.variables().items()}
            settings |= {"use_peft": True, "lora_dropout": 0.05}
        return Command(["trl", self.task, *as_options(settings)], {}, NEWEST_PROGRAMS, "for-trl")
