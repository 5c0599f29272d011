"""A node whose GPUs CUDA cannot use does not begin. Plain files stand for the devices."""

import errno
import os

import pytest

from resilient.core import cuda_driver
from resilient_run.commands import cuda_check, run


@pytest.fixture
def devices(tmp_path, monkeypatch):
    """Return a /dev with one GPU, on a machine whose driver is not in the library path."""
    (tmp_path / "nvidiactl").touch()
    (tmp_path / "nvidia0").touch()
    monkeypatch.setattr(cuda_check, "_DEVICES", tmp_path)
    monkeypatch.setattr(cuda_driver, "_library", lambda: cuda_driver.ctypes.CDLL("libcuda.so.404"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    return tmp_path


@pytest.mark.parametrize("visible", [None, "0,1", "GPU-5a1b"])
def test_a_missing_driver_is_named(devices, monkeypatch, visible):
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    with pytest.raises(
        cuda_check.CannotBegin, match=r"libcuda\.so.*CUDA_VISIBLE_DEVICES"
    ) as raised:
        cuda_check.check_cuda(with_torch=False)
    assert run._fail(raised.value) == 69


def test_a_driver_is_not_enough_for_our_torch(devices, monkeypatch):
    def init():
        raise AssertionError("Torch not compiled with CUDA enabled")

    monkeypatch.setattr(cuda_driver, "call", lambda *_: None)
    monkeypatch.setattr("torch.cuda.init", init)
    cuda_check.check_cuda(with_torch=False)
    with pytest.raises(cuda_check.CannotBegin, match="not compiled with CUDA"):
        cuda_check.check_cuda(with_torch=True)


@pytest.mark.parametrize("visible", ["", "-1", "NoDevFiles"])
def test_gpus_may_be_hidden_on_purpose(devices, monkeypatch, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(cuda_check, "_problem_of_cuda", lambda _: pytest.fail("CUDA was asked"))
    cuda_check.check_cuda(with_torch=True)


def test_a_cgroup_hides_a_gpu_and_wrong_permissions_do_not(devices, monkeypatch):
    def refuse(path, flags):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "open", refuse)
    code = errno.EPERM
    cuda_check.check_cuda(with_torch=True)
    code = errno.EACCES
    with pytest.raises(cuda_check.CannotBegin):
        cuda_check.check_cuda(with_torch=True)
    monkeypatch.undo()
