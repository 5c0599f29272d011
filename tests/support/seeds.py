"""The seed of all random choices of the tests.

It is fixed, so that chance does not decide about a merge. `make test-nightly` sets RESILIENT_SEED
to a new one, and the header of each run of pytest names it. The same variable repeats the choices.
"""

import os

SEED = int(os.environ.get("RESILIENT_SEED", "1"))
IS_FIXED = "RESILIENT_SEED" not in os.environ
