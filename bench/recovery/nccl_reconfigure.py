"""Counts what NCCL creates when one of three ranks is lost, with new groups and with torch's
experimental `_reconfigure`, which keeps the group.

It uses plain torch on emulated GPUs. Run:

    make gpu-venv
    .venv-emulator/bin/python -m bench.recovery.nccl_reconfigure
"""

import os
import sys
import tempfile

import torch
import torch.distributed as dist

FIRST = [0, 1, 2]
SECOND = {"fewer ranks": [0, 1], "a replacement": [0, 1, 3]}


def run(number: int, second: list[int], reconfigures: bool, directory: str) -> None:
    """Take part in those of the two generations that have this process."""
    os.environ.update(LOCAL_RANK=str(number), EMULATOR_DIR=f"{directory}/gpus")
    os.environ["TORCH_FR_DUMP_ON_TIMEOUT"] = "0"  # otherwise each abort would write a file
    torch.cuda.set_device(number)
    store = dist.FileStore(f"{directory}/store")
    for generation, members in enumerate([FIRST, second]):
        if number not in members:
            continue
        if not dist.is_initialized():
            dist.init_process_group(
                "nccl2",
                store=store if reconfigures else dist.PrefixStore(str(generation), store),
                rank=members.index(number),
                world_size=len(members),
                device_id=None if reconfigures else torch.device("cuda", number),
                enable_reconfigure=reconfigures,
            )
        if reconfigures:
            store.set(f"handle/{generation}/{number}", dist._get_reconfigure_handle())
            handles = [store.get(f"handle/{generation}/{its}").decode() for its in members]
            dist._reconfigure(generation, handles).wait()
        dist.all_reduce(ones := torch.ones(1, device="cuda"))
        assert ones.item() == len(members)
        dist.group.WORLD.abort()
        if not reconfigures:
            dist.destroy_process_group()
    if number == 0:
        usage = dict(sys.modules["gpu_emulator"].usages(f"{directory}/gpus"))[os.getpid()]
        print(f"{usage.num_communicators - 1} new communicator(s) on a survivor", flush=True)
    os._exit(0)


def main() -> None:
    for name, second in SECOND.items():
        for reconfigures in (False, True):
            print(
                f"{name}, {'_reconfigure' if reconfigures else 'new group'}", end=": ", flush=True
            )
            with tempfile.TemporaryDirectory() as directory:
                os.mkdir(f"{directory}/gpus")
                arguments = second, reconfigures, directory
                torch.multiprocessing.start_processes(run, arguments, 4, start_method="fork")


if __name__ == "__main__":
    main()
