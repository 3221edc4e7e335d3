"""A client outside both clusters that keeps placing orders, and remembers the confirmed ones."""

import http.client
import itertools
import json
import threading
import time
from contextlib import closing

from harness.lab import NODES
from harness.wait import wait_until


def send(method: str, path: str) -> list[int] | None:
    try:
        with closing(http.client.HTTPConnection(NODES["node1"], 8080, timeout=1)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else None
    except (OSError, ValueError, http.client.HTTPException):
        return None


class Load:
    def __init__(self) -> None:
        self.confirmed: list[int] = []
        # The longest time between two confirmed orders, since the caller last reset it.
        self.longest_gap = 0.0
        threading.Thread(target=self.place_orders, daemon=True).start()

    def place_orders(self) -> None:
        previous = time.monotonic()
        for number in itertools.count():
            if send("POST", f"/{number}") == [number]:
                self.longest_gap = max(self.longest_gap, time.monotonic() - previous)
                previous = time.monotonic()
                self.confirmed.append(number)
            time.sleep(0.02)

    def check(self) -> None:
        """Waits for new orders, and checks that the database has every confirmed one."""
        count = len(self.confirmed)
        wait_until("the shop takes orders", lambda: len(self.confirmed) > count + 3)

        expected = set(self.confirmed)
        stored = wait_until("the shop lists its orders", lambda: send("GET", "/"))
        lost = expected - set(stored)
        assert not lost, f"{len(lost)} committed rows are lost, starting with {min(lost)}"
