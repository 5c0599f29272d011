"""The workload of the benchmark. On the emulator, each step also has the launches that Inductor's
kernels would have."""

import torch

from bench.workloads import real_models
from tests.gpu import IS_EMULATED
from tests.gpu.scripts import launches


def launch_many():
    launch = launches.of_inductor(torch.device("cuda", torch.cuda.current_device()))
    for _ in range(launches.QUEUE_LENGTH * 3 // 2):
        launch()


if __name__ == "__main__":
    real_models.main(launch_many) if IS_EMULATED else real_models.main()
