"""The command `resilient adapt [OPTIONS] -- COMMAND`. Begin to read at command.py.

A training program, such as `llamafactory-cli train`, starts torchrun itself. This command runs the
program unchanged, and lets it start `resilient-run --adapt` in place of torchrun:

    resilient adapt                 command.py passes signals on, and chooses the exit code
      llamafactory-cli train        startup/sitecustomize.py runs first in each of its Pythons
        torchrun                    stand_in.py takes the place of its function `run`
          resilient-run --adapt     resilient/api/program.py runs in each worker

So the job inherits all that torchrun would inherit: the environment, the working directory, the
streams, the limits and the interpreter.
"""

JOB_VARIABLE = "RESILIENT_ADAPTED_JOB"
"""The variable of an agent with the number of its job, a space, and the file for its farewell."""
