"""The polling helper of the Python suites."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(
    what: str,
    condition: Callable[[], T | None],
    timeout_s: float = 120,
    poll_s: float = 0.1,
    retry_on: tuple[type[Exception], ...] = (),
) -> T:
    """Returns the condition's first true result. The errors in `retry_on` count as "not yet"."""
    deadline = time.monotonic() + timeout_s
    while True:
        last_error = None
        try:
            if result := condition():
                return result
        except retry_on as error:
            last_error = error

        if time.monotonic() > deadline:
            detail = f": {last_error}" if last_error else ""
            raise TimeoutError(f"timed out after {timeout_s} s waiting for: {what}{detail}")
        time.sleep(poll_s)
