"""The options of `@resilient.train(diloco=...)`."""

from dataclasses import dataclass

from resilient.errors import ConfigError


@dataclass(frozen=True)
class DiLoCo:
    """The options of `@resilient.train(diloco=...)`, for nodes that are joined by slow links.

    Attributes:
        inner_steps: number of global batches, and so of optimizer steps, in one round. The last
            round of an epoch may be shorter. `job.step` and all options in steps count the rounds.
        lr, momentum: of the outer optimizer, which is SGD with Nesterov momentum. The defaults are
            those of arXiv 2311.08105. `lr=1, momentum=0` gives LocalSGD.
        group_size: the largest number of ranks of a node that train together with DDP. None means
            all ranks of the node.

    Raises:
        ConfigError: a value is out of its range.
    """

    inner_steps: int
    lr: float = 0.7
    momentum: float = 0.9
    group_size: int | None = None

    def __post_init__(self) -> None:
        counts = self.inner_steps, 1 if self.group_size is None else self.group_size
        if any(type(count) is not int or count < 1 for count in counts):
            raise ConfigError(f"{self}: inner_steps and group_size must be whole numbers from 1 on")
        if not (self.lr > 0 and 0 <= self.momentum < 1):
            raise ConfigError(f"{self}: lr must be above 0, and momentum from 0 to below 1")
