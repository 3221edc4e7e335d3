"""Runs the comparison inside a lab: comparison.py OPTIONS_AS_JSON."""

import json
import os
import shutil
import sys
from typing import TextIO

import traffic
from configuration import BATCH, Configuration
from harness import lab
from harness.engine import Refused
from proxies import Proxies
from report import Report
from verdict import Exchange, is_left_to_https_routers, uses_own_definition


def exercise(proxies: Proxies, configuration: Configuration, report: Report, trace: TextIO) -> None:
    for request in traffic.generate(configuration):
        traefik, shoal = proxies.traefik.send(request), proxies.shoal.send(request)
        exchange = Exchange(configuration, request, traefik, shoal)
        report.add(exchange)
        record = dict(seed=configuration.seed, request=request, traefik=traefik, shoal=shoal)
        print(json.dumps(record, default=vars), file=trace)

        # Once only Traefik has counted a request, the two rate limits are out of step.
        may_differ = traefik.status != shoal.status or shoal.status == 308
        may_differ |= uses_own_definition(exchange) or is_left_to_https_routers(exchange)
        if "rateLimit" in configuration.kinds and traefik.status != 404 and may_differ:
            break

    proxies.traefik.close()
    proxies.shoal.close()


def compare(proxies: Proxies, seeds: range, report: Report, trace: TextIO) -> None:
    for start in range(0, len(seeds), BATCH):
        batch = [Configuration(seed) for seed in seeds[start : start + BATCH]]
        try:
            proxies.deploy(batch)
        except (Refused, TimeoutError) as error:
            report.fail("deploying", f"--seed {seeds[start]} --count {len(batch)}: {error}")
            return
        for configuration in batch:
            if error := proxies.rejected.get(configuration.seed):
                report.add_rejection(configuration, error)
            else:
                exercise(proxies, configuration, report, trace)

    if proxies.file_error:
        report.fail("Shoal refuses the file of middlewares", proxies.file_error)
    if len(seeds) >= BATCH and report.served < report.requests / 4:
        report.fail("too few requests reach a task", "both proxies must serve at least a quarter")


def main(seed: int, count: int, trace: str | None, traefik: str) -> int:
    if count == 1:
        print(*Configuration(seed).describe(), sep="\n")

    report = Report()
    machines = lab.Machines()
    try:
        with open(trace or os.devnull, "w") as file:
            compare(Proxies(machines, traefik), range(seed, seed + count), report, file)
    finally:
        for log in machines.shared.glob("traefik.log"):
            shutil.copy(log, machines.directory)

    report.show()
    return int(bool(report.failures))


if __name__ == "__main__":
    sys.exit(main(**json.loads(sys.argv[1])))
