"""Counts the differences by kind, and keeps the smallest example of each."""

from collections import Counter

import verdict
from configuration import Configuration
from verdict import Difference, Exchange


class Report:
    def __init__(self) -> None:
        self.requests = 0
        self.served = 0
        self.intended: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self.examples: dict[str, tuple[int, str]] = {}

    def fail(self, kind: str, example: str, size: int = 0) -> None:
        self.failures[kind] += 1
        self.examples[kind] = min((size, example), self.examples.get(kind, (size, example)))

    def add(self, exchange: Exchange) -> None:
        self.requests += 1
        self.served += bool(exchange.traefik.task and exchange.shoal.task)
        for difference in verdict.differences(exchange.traefik, exchange.shoal):
            if name := verdict.intention(exchange, difference):
                self.intended[name] += 1
            else:
                self.add_failure(exchange, difference)

    def add_rejection(self, configuration: Configuration, error: str) -> None:
        example = f"--seed {configuration.seed} --count 1: {error}"
        self.fail("Shoal rejects the labels", example, len(configuration.describe()))

    def add_failure(self, exchange: Exchange, it: Difference) -> None:
        values = f"Traefik {it.traefik!r}, Shoal {it.shoal!r}"
        kind = f"{it.fact}: {values}" if it.fact in ("status", verdict.EXPOSED) else it.fact
        labels = exchange.configuration.describe()
        lines = [
            f"--seed {exchange.configuration.seed} --count 1: {values}",
            f"status {exchange.shoal.status} for {exchange.request}",
            *(labels if len(labels) <= 10 else []),
        ]
        self.fail(kind, "\n    ".join(lines), len(labels))

    def show(self) -> None:
        for kind, count in sorted(self.failures.items()):
            print(f"FAILED {count} times: {kind}\n    {self.examples[kind][1]}")

        print("Intended differences:")
        for name in [*verdict.INTENDED, verdict.OWN_DEFINITION]:
            print(f"{self.intended[name]:7} {name}")
        print(
            f"traefik: {self.requests} requests, {self.served} served by both, "
            f"{self.failures.total()} failures of {len(self.failures)} kinds"
        )
