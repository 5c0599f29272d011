"""The part of the heartbeat page in which a rank shows its agent how it waits for services."""

import math

from resilient.core.protocol.page import EXTENSION_WORDS, TEXT_BYTES, Page
from resilient.ext.services.messages import ServiceUse, ServiceWait

# The row of a service has its waits, its errors, its nanoseconds, and then its name.
_NUM_SERVICES, _WAIT_ROW, _WAIT_MS, _WAIT_LIMIT_MS, _SERVICES = EXTENSION_WORDS[:5]
_SERVICE_WORDS, MAX_SERVICES = 3 + TEXT_BYTES // 8, 24
OTHER_SERVICES = "(others)"
"""The name of the row that all services after the first `MAX_SERVICES` share."""


class ServiceRows:
    """A view of a page, with one row for each service. Only the rank writes to it."""

    def __init__(self, page: Page) -> None:
        self._page = page

    def row_of(self, name: str) -> int:
        """Return the row that counts for this service. The first call adds it."""
        rows = self._rows()
        if name not in rows and len(rows) >= MAX_SERVICES:
            name = OTHER_SERVICES
        if name not in rows:
            rows[name] = _SERVICES + len(rows) * _SERVICE_WORDS
            self._page.write_text(8 * (rows[name] + 3), name)
            self._page.words[_NUM_SERVICES] = len(rows)  # last, so that nobody reads half a name
        return rows[name]

    def count(
        self, row: int, *, num_waits: int = 0, num_errors: int = 0, waited_ns: int = 0
    ) -> None:
        for index, value in enumerate((num_waits, num_errors, waited_ns), row):
            self._page.words[index] += value

    def show_wait(self, row: int, waited_s: float, limit_s: float) -> None:
        """Show the wait for a service that is in progress. With a time of 0, there is none."""
        self._page.words[_WAIT_ROW] = row
        self._page.words[_WAIT_LIMIT_MS] = int(1e3 * limit_s) if limit_s < 2**50 else 0
        self._page.words[_WAIT_MS] = int(1e3 * waited_s)

    def uses(self) -> dict[str, ServiceUse]:
        words = self._page.words
        return {
            name: ServiceUse(words[row], words[row + 1], words[row + 2] / 1e9)
            for name, row in self._rows().items()
        }

    def current_wait(self) -> ServiceWait | None:
        row, waited_ms, limit_ms = self._page.words[_WAIT_ROW : _WAIT_LIMIT_MS + 1]
        if not row or not waited_ms:
            return None
        return ServiceWait(
            self._page.read_text(8 * (row + 3)), waited_ms / 1e3, limit_ms / 1e3 or math.inf
        )

    def _rows(self) -> dict[str, int]:
        end = _SERVICES + min(self._page.words[_NUM_SERVICES], MAX_SERVICES + 1) * _SERVICE_WORDS
        return {
            self._page.read_text(8 * (row + 3)): row
            for row in range(_SERVICES, end, _SERVICE_WORDS)
        }
