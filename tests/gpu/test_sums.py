"""The kernel for checksums gives the bytes of torch's operators."""

import pytest

pytestmark = pytest.mark.gpu


def test_one_launch_gives_the_sums_of_the_host(python):
    python("""
        from resilient.state import sums, watch
        from tests.components.state.test_watch import FORMS, WIDTH, num_lines_in
        gpu, row = torch.device("cuda", 0), 8 * WIDTH
        assert sums.kernel_of(gpu) and sums.compiled_for(8, 0) != sums.compiled_for(10, 0)
        sizes = [rows * row + more for rows in (1, 2, 32, 33) for more in (-8, -1, 0, 1, 8)]
        sizes += [1, 7, 8, (2 * WIDTH + 3) * row + 21]
        with gpu:
            state = {str(size): torch.randint(256, [size], dtype=torch.uint8) for size in sizes}
            state |= {name: make() for name, make in FORMS.items()}
        first = watch.WriteWatch(state)
        assert not first.written({name: tensor.cpu() for name, tensor in state.items()})
        state["7"][6] += 1
        assert first.written(state) == {"7"}
        state["7"][6] -= 1

        many = {str(index): state[str(2 * row)] for index in range(1000)}
        watch.WriteWatch(many)
        assert num_lines_in(watch.WriteWatch, many) < len(many)

        sums.kernel_of.cache_clear(), watch._plans.clear()
        sums.SumTasks.launch = lambda *arguments: None  # a kernel that fails its test
        assert watch.WriteWatch(state).checksums() == first.checksums()
    """)
