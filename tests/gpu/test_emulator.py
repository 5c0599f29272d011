"""The emulator behaves as hardware does. These tests use plain torch, and not the product.

Most of them also run on real GPUs, which shows whether they expect the right thing.
"""

import signal
from pathlib import Path

import pytest

from tests.gpu import emulator
from tests.gpu.conftest import needs_gpus, only_emulated
from tests.support.torchrun import torchrun

pytestmark = pytest.mark.gpu


@only_emulated
@pytest.mark.parametrize("lag_us", [0, pytest.param(200, marks=pytest.mark.slow)])
def test_ddp_and_fsdp2_under_torchrun_have_the_bits_of_the_cpu(monkeypatch, lag_us):
    monkeypatch.setenv("EMULATOR_LAG_US", str(lag_us))
    output = torchrun(Path(__file__).parent / "scripts" / "plain_script.py", timeout_s=100)
    assert sorted(output.splitlines()) == [
        f"{name} has the bits of the CPU: True" for name in ("DDP", "DDP", "FSDP2", "FSDP2")
    ]


@pytest.fixture
def other_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Let a process use two GPUs, which the fixture `emulated_gpus` would report."""
    (directory := tmp_path / "gpus").mkdir()
    monkeypatch.setenv("EMULATOR_DIR", str(directory))
    return directory


@needs_gpus(2)
def test_mixed_devices_are_refused(python, other_gpus):
    python(
        """
        first, second = torch.ones(2, device="cuda:0"), torch.ones(2, device="cuda:1")
        for other in (torch.ones(2), second):
            with pytest.raises(RuntimeError, match="Expected all tensors to be on the same device"):
                first + other
        with pytest.raises(TypeError, match="can't convert cuda:0"):
            first.numpy()
        assert (first * torch.tensor(3.0)).tolist() == [3, 3]  # a scalar may be on the CPU
        assert first.copy_(2 * second).tolist() == [2, 2]
        """
    )


def test_the_host_cannot_read_the_memory_of_a_gpu(python):
    code = "import ctypes; ctypes.string_at(torch.ones(2, device='cuda').data_ptr(), 8)"
    python(code, status=-signal.SIGSEGV)


def test_processes_share_the_memory_of_a_gpu_until_they_die(python, monkeypatch):
    monkeypatch.setenv("EMULATOR_MEMORY_MIB", "64")
    python(
        """
        def take_most():
            num_bytes = int(0.6 * torch.cuda.mem_get_info()[1])
            return torch.empty(num_bytes, dtype=torch.uint8, device="cuda")

        has_taken, tell = os.pipe()
        if (pid := os.fork()) == 0:
            kept = take_most()
            os.write(tell, b".")
            signal.pause()
        os.read(has_taken, 1)
        try:
            with pytest.raises(torch.OutOfMemoryError, match="CUDA out of memory"):
                take_most()
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        take_most()
        """
    )


def test_a_fork_after_the_initialisation_cannot_use_cuda(python):
    python(
        """
        torch.ones(1, device="cuda")
        if (pid := os.fork()) == 0:
            with pytest.raises(RuntimeError, match="re-initialize CUDA in forked subprocess"):
                torch.ones(1, device="cuda")
            os._exit(17)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 17
        """
    )


def test_even_a_question_to_the_runtime_is_an_initialisation(python):
    python(
        """
        os.environ.pop("PYTORCH_NVML_BASED_CUDA_CHECK", None)  # Lightning sets it
        assert torch.cuda.is_available()
        if (pid := os.fork()) == 0:
            with pytest.raises(RuntimeError, match="forked subprocess|initialization error"):
                torch.ones(1, device="cuda")
            os._exit(17)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 17
        """
    )


def test_the_state_of_the_generator_repeats_random_numbers(python):
    python(
        """
        ones, state = torch.ones(64, device="cuda"), torch.cuda.get_rng_state()
        of_cpu = torch.get_rng_state()
        first, second = (torch.nn.functional.dropout(ones) for _ in range(2))
        torch.cuda.set_rng_state(state)
        assert torch.equal(torch.nn.functional.dropout(ones), first)
        assert not torch.equal(first, second) and torch.equal(torch.get_rng_state(), of_cpu)
        """
    )


def test_a_copy_cannot_cross_the_border_between_two_pinned_blocks(python):
    python(
        """
        import mmap
        source, runtime = torch.ones(1 << 17, dtype=torch.uint8, device="cuda"), torch.cuda.cudart()
        host = torch.frombuffer(mmap.mmap(-1, len(source)), dtype=torch.uint8)
        for half in host.chunk(2):
            assert not int(runtime.cudaHostRegister(half.data_ptr(), len(half), 0))
        assert half.copy_(source[: len(half)]).all()
        with pytest.raises(RuntimeError, match="invalid argument"):
            host.copy_(source, non_blocking=True)
        """
    )


@only_emulated
def test_nvml_waits_while_memory_is_pinned(python, monkeypatch, tmp_path):
    (directory := tmp_path / "gpus").mkdir()
    monkeypatch.setenv("EMULATOR_DIR", str(directory))
    python(
        """
        import mmap, threading, time
        from tests.gpu import emulator
        torch.ones(1, device="cuda")
        host = torch.frombuffer(mmap.mmap(-1, 1 << 31), dtype=torch.uint8)
        register, began_ns = torch.cuda.cudart().cudaHostRegister, time.monotonic_ns()
        assert int(register(host.data_ptr(), len(host), 0))
        threading.Thread(target=register, args=(host.data_ptr(), 2 * 10**9, 0)).start()
        while not (until_ns := emulator.usages(os.environ["EMULATOR_DIR"])[0][1].pins_until_ns):
            pass
        assert torch.cuda._raw_device_count_nvml() > 0
        assert time.monotonic_ns() >= until_ns >= began_ns + 2 * 10**8
        """
    )


def test_nvml_keeps_the_driver_open_until_its_last_shutdown(python):
    """The zygote relies on this, and on a fork that can use the GPU in spite of NVML's thread."""
    python(
        """
        import ctypes, psutil
        from tests.gpu import IS_EMULATED
        def is_open():
            links = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
            return any("/dev/nvidia" in os.readlink(its) for its in links if os.path.lexists(its))
        nvml, process = ctypes.CDLL("libnvidia-ml.so.1"), psutil.Process()
        assert not is_open() and torch.cuda.device_count() and not nvml.nvmlInit_v2()
        assert not nvml.nvmlShutdown() and is_open()
        assert not nvml.nvmlShutdown() and not is_open()
        assert process.num_threads() == 2 or not IS_EMULATED
        if not (pid := os.fork()):
            os._exit(nvml.nvmlInit_v2() or int(torch.zeros(1, device="cuda").item()))
        assert os.waitpid(pid, 0)[1] == 0
        """
    )


@pytest.mark.parametrize(("mode", "is_refused"), [("global", True), ("thread_local", False)])
def test_the_mode_of_a_capture_decides_what_other_threads_may_call(python, mode, is_refused):
    python(
        f"""
        import contextlib
        from concurrent.futures import ThreadPoolExecutor
        values = torch.ones(2, device="cuda")
        event, ending = torch.cuda.current_stream().record_event(), contextlib.nullcontext()
        if {is_refused}:
            ending = pytest.raises(torch.AcceleratorError)
        with ending, torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode="{mode}"):
            values += 1
            error = ThreadPoolExecutor().submit(event.query).exception()
        assert getattr(error, "error_code", None) == (900 if {is_refused} else None), error
        os._exit(0)  # torch does not clean up after a failed capture
        """
    )


@only_emulated
def test_an_exclusive_gpu_has_one_context(python, monkeypatch):
    monkeypatch.setenv("EMULATOR_EXCLUSIVE", "1")
    python(
        """
        has_taken, tell = os.pipe()
        if (pid := os.fork()) == 0:
            torch.cuda.set_device(0)
            os.write(tell, b".")
            signal.pause()
        os.read(has_taken, 1)
        try:
            with pytest.raises(torch.AcceleratorError) as refusal:
                torch.cuda.set_device(0)
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        assert refusal.value.error_code == 46
        torch.cuda.set_device(0)
        assert torch.ones(2, device="cuda").sum() == 2
        """
    )


@only_emulated
def test_the_host_runs_ahead_and_a_missing_wait_shows(python, monkeypatch):
    copy = """
        pinned = torch.zeros(2).pin_memory()
        pinned.copy_(torch.ones(2, device="cuda") + 1, non_blocking=True)
        """
    monkeypatch.setenv("EMULATOR_LAG_US", "2000000000")  # longer than any test
    python(f"{copy}assert pinned.tolist() == [0, 0] and not torch.cuda.current_stream().query()")
    monkeypatch.setenv("EMULATOR_LAG_US", "300000")
    python(f"{copy}torch.cuda.synchronize(); assert pinned.tolist() == [2, 2]")


@only_emulated
def test_a_thread_without_a_device_creates_a_context_on_gpu_0(python, other_gpus):
    python(
        """
        import threading
        torch.cuda.set_device(1)
        # Before torch 2.16, the destructor of a `torch.Event` makes these calls.
        choose_again = lambda: torch.cuda.set_device(torch.cuda.current_device())
        thread = threading.Thread(target=choose_again)
        thread.start()
        thread.join()
        """
    )
    ((_, usage),) = emulator.usages(other_gpus)
    assert list(usage.has_context)[:3] == [1, 1, 0]


@only_emulated
def test_the_clock_charges_real_sizes_and_tells_the_waits_apart(python):
    python(
        """
        import gpu_emulator
        clock = gpu_emulator.Clock()
        clock.start(3600, is_hollow=True)
        small, large = torch.ones(2, 2, device="cuda"), torch.empty(335 * 10**6, device="cuda")
        pinned, stream = torch.empty(2, 2, pin_memory=True), torch.cuda.current_stream()

        def added(action, *names):
            before, _, after = clock.read(), action(), clock.read()
            return [after[name] - before[name] for name in names]

        assert added(large.neg_, "kernels_ns") == [802_000]  # twice 1.34 GB at 3.35 TB/s
        old, _, fresh = stream.record_event(), small @ small, stream.record_event()
        waits = "num_old_waits", "num_fresh_waits", "num_drains", "num_sync_copies"
        assert added(lambda: pinned.copy_(small, non_blocking=True), *waits) == [0, 0, 0, 0]
        assert added(old.synchronize, *waits) == [1, 0, 0, 0] and not fresh.query()
        assert added(fresh.synchronize, *waits) == [0, 1, 0, 0] and fresh.query()
        assert added(torch.cuda.synchronize, *waits) == [0, 0, 1, 0]
        assert added(small[0, 0].item, *waits) == [0, 0, 1, 1]

        def step():  # the GPU is idle for the second of these two hours
            small @ small, clock.spend(7200)

        def overlap():  # two streams share one GPU
            with torch.cuda.Stream():
                small @ small
            small @ small

        for action, hours in (step, [2, 1]), (overlap, [2, 2]):
            assert [round(ns / 3600e9) for ns in added(action, "device_ns", "kernels_ns")] == hours
        """
    )
