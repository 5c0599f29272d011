"""The process that looks for the checkpoint of `resilient save`, because an agent reads none.

Its arguments are a checkpoint directory and a step. It prints the name of the newest complete
checkpoint from that step on, if there is one.
"""

import sys
from contextlib import suppress

from resilient.core.places import place_of
from resilient.core.state.disk.checkpoint_catalog import checkpoints_in
from resilient.core.state.disk.checkpoint_files import HIDDEN
from resilient.errors import CheckpointError


def main(directory: str, step: int) -> None:
    with suppress(CheckpointError):
        for folder in checkpoints_in(place_of(directory)):
            if folder.step < step:
                return
            is_final = not folder.place.name.startswith(HIDDEN)  # or its writer renames it
            if is_final and folder.index_if_complete():
                print(folder.place.name)
                return


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
