"""The keys of `--rdzv-conf` that must be known before a back end is imported."""

from resilient.errors import ConfigError
from resilient_run.core.durations import seconds_in

DEFAULT_TTL_S = 10
# With its default election timeout of 1 s, etcd does not create shorter leases.
MIN_TTL_S, MAX_TTL_S = 2, 3600
SECRET_KEYS = ("secret", "secret_file")
SECRET_VARIABLE = "RESILIENT_RDZV_SECRET"
ETCD_KEYS = (
    "cacert",
    "cert",
    "key",
    "user",
    "password",
    "password_file",
    "prefix",
    "lease",
    "remember",
)


def parse_lease(text: str) -> int:
    """Return the value of the key `lease` in seconds. Raise ConfigError if it is wrong."""
    return whole_seconds("lease", text, MIN_TTL_S, MAX_TTL_S)


def whole_seconds(key: str, text: str, least_s: int, most_s: int) -> int:
    seconds = seconds_in(text)
    if seconds is None or seconds % 1 or not least_s <= seconds <= most_s:
        raise ConfigError(f"--rdzv-conf {key}={text}: must be whole seconds, {least_s} to {most_s}")
    return int(seconds)
