"""`python -m resilient_run` is `resilient-run`."""

import sys

from resilient_run.commands.run import main

sys.exit(main())
