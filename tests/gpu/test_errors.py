"""What CUDA's own errors are, and whether the device says the same. Without a GPU they are made up:
tests/components/devices/test_device.py."""

import re
from pathlib import Path
from typing import Any

import pytest
import torch

from resilient.core.devices.device import harm_of
from resilient.core.protocol.model import Harm
from tests.components.devices.test_device import accelerator_error
from tests.gpu.conftest import Figure, only_emulated


@pytest.mark.gpu
def test_a_device_side_assert_stays_and_out_of_memory_does_not(python: Any, figure: Figure) -> None:
    said = python(
        """
        import os, sys, time, torch
        from resilient.core.devices import device
        where = torch.device("cuda", 0)
        torch.cuda.set_device(where)

        def caught(call):
            try:
                call()
                torch.accelerator.synchronize()
            except RuntimeError as error:
                return error

        def tell(name, error):
            code = getattr(error, "error_code", None)
            print(name, type(error).__name__, code, device.harm_of(error, where).name)

        values = torch.arange(10, device=where)
        began = time.perf_counter()
        for _ in range(100):
            assert not device.ask(where)
        print("ask", 1e4 * (time.perf_counter() - began))
        tell("memory", caught(lambda: torch.empty(1 << 50, dtype=torch.uint8, device=where)))
        tell("script", caught(lambda: torch.zeros(2, 3) @ torch.zeros(2, 3)))
        assert values.sum().item() == 45
        error = caught(lambda: values[torch.tensor([99], device=where)])
        tell("assert", error)
        tell("after", caught(lambda: values.sum().item()))
        tell("other", ValueError("met later, by the script"))
        sys.stdout.flush()
        os._exit(0)
        """
    )
    lines = {line.split()[0]: line.split()[1:] for line in said.splitlines() if line}
    assert lines["memory"][0] == "OutOfMemoryError" and lines["memory"][2] == "MEMORY", said
    assert lines["script"][2] == "NONE", said
    for name in ("assert", "after"):
        kind, code, harm = lines[name]
        assert (kind, harm) == ("AcceleratorError", "CONTEXT"), said
        assert code in ("710", "None"), said  # older releases do not carry CUDA's number
    assert lines["other"][2] == "CONTEXT", said
    figure("asking the device whether it is lost", float(lines["ask"][0]), "us")


@pytest.mark.gpu
@only_emulated  # its environment has the headers
def test_each_error_that_needs_a_new_process_by_the_header_of_cuda_gets_one() -> None:
    (header,) = Path(torch.__file__).parents[1].glob("nvidia/*/include/driver_types.h")
    errors = re.findall(
        r"/\*\*((?:(?!\*/).)*)\*/\s*cudaError\w+ *= *(\d+)", header.read_text(), re.S
    )
    harms = {
        code: harm_of(accelerator_error(int(code)), None)
        for comment, code in errors
        if "relaunched" in comment
    }
    assert len(harms) > 10 and set(harms.values()) == {Harm.CONTEXT, Harm.HARDWARE}, harms
