"""`resilient-run`, which notes the imports of the product's modules, and their patches.

The first argument is the file of these notes. The zygote and the workers are forks, so they go on
writing to it.
"""

import sys

NOTES = sys.argv[1]


def note(what, module):
    with open(NOTES, "a") as file:
        file.write(f"{what} {module}\n")


class NotingFinder:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in ("resilient", "resilient_run"):
            note("import", name)


def note_patches():
    from resilient.core import patches

    def patch(*arguments, **options):
        note("patch", sys._getframe(1).f_globals["__name__"])
        return plain(*arguments, **options)

    plain, patches.patch = patches.patch, patch


if __name__ == "__main__":
    sys.meta_path.insert(0, NotingFinder())
    note_patches()
    from resilient_run.commands.run import main

    sys.exit(main(sys.argv[2:]))
