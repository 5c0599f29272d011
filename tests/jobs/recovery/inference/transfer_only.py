"""Makes the weight transfer of the installed vLLM importable without the rest of vLLM.

The store, the communicator and the packed broadcast are vLLM's own code. The engine and the
platform need CUDA kernels and Triton, so they become modules with only a few names.
"""

import importlib.util
import os
import sys
import sysconfig
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import torch

SITE = Path(sysconfig.get_path("platlib"))
PACKAGES = SITE / "other-vllm"
ENGINES = {
    "base": ("ParamMeta", "WeightSource", "WeightTransferInitInfo"),
    "clients": ("HTTPVLLMWeightSyncClient", "LLMWeightSyncClient"),
    "inproc_engine": ("InprocTrainerInitInfo", "InprocTrainerWeightTransferEngine"),
    "nccl_engine": ("NCCLTrainerInitInfo", "NCCLTrainerWeightTransferEngine"),
}
"""The names of the engines that TRL imports. Each fails if it is used."""


def add_module(name: str, *, is_package: bool = False, **values: Any) -> None:
    """Create a module without its code. A package still finds the real modules in its folder."""
    spec = ModuleSpec(name, None, is_package=is_package)
    if is_package:
        spec.submodule_search_locations = [str(PACKAGES.joinpath(*name.split(".")))]
    sys.modules[name] = importlib.util.module_from_spec(spec)
    vars(sys.modules[name]).update(values)


def install() -> None:
    if "gpu_emulator" in sys.modules:
        os.environ["VLLM_NCCL_SO_PATH"] = str(SITE / "gpu_emulator" / "nccl.so")
    lacks = "is_rocm", "is_cpu", "is_pin_memory_available", "is_confidential_compute"
    platform = SimpleNamespace(
        **dict.fromkeys(("is_cuda", "is_cuda_alike"), lambda: True),
        **dict.fromkeys(lacks, lambda: False),
        fp8_dtype=lambda: torch.float8_e4m3fn,
        device_type="cuda",
        dispatch_key="CUDA",
    )
    add_module("vllm", is_package=True, LLM=None, RequestOutput=None, SamplingParams=None)
    for name in ("", ".weight_transfer", ".device_communicators"):
        add_module(f"vllm.distributed{name}", is_package=True)
    add_module("vllm.platforms", current_platform=platform)
    add_module("vllm.logger", init_logger=lambda name: MagicMock())
    add_module("vllm.sampling_params", StructuredOutputsParams=None)
    for module, names in ENGINES.items():
        add_module(f"vllm.distributed.weight_transfer.{module}", **dict.fromkeys(names, object))
    add_module("vllm.utils.system_utils", suppress_stdout=MagicMock())
    addresses = {"get_ip": lambda: "127.0.0.1", "get_open_port": None, "get_tcp_uri": None}
    add_module("vllm.utils.network_utils", **addresses)
