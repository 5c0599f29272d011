"""The command lines with which `resilient adapt` and `resilient check` start a job."""

from collections.abc import Sequence


def launcher_of(
    options: Sequence[str], script: Sequence[str], *, adapts: bool, is_plain: bool
) -> list[str]:
    """Return the module of a launcher, followed by its arguments.

    Args:
        script: `[-m] SCRIPT [ARGUMENTS]`.
        is_plain: take torchrun, for the run with plain torch of `resilient check`.
    """
    if not is_plain:
        return ["resilient_run", *options, *["--adapt"] * adapts, *script]
    return [
        "torch.distributed.run",
        *options,
        *["-m", "resilient_run.commands.adapt.plain_program"] * adapts,
        *script,
    ]
