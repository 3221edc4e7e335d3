"""Turns a seed into the routers, services and middlewares of one host name."""

from collections.abc import Iterator
from random import Random

import middlewares
from middlewares import Options, some

# This many consecutive seeds are deployed together.
BATCH = 25
SHARED = ["one", "two"]
# Some mistakes disable all labels of a service, so only one seed in a batch uses this service.
SOLO = "solo"
AUTH = "auth"
MATCHERS = [
    *(f"PathPrefix(`{path}`)" for path in ["/api", "/api/", "/api/v1", "/admin", "/docs", "/"]),
    *(f"Path(`{path}`)" for path in ["/", "/api", "/admin/users"]),
    "PathRegexp(`^/api/v[0-9]+/`)",
    r"PathRegexp(`(?i)\.png$`)",
    "Method(`GET`)",
    "Method(`POST`)",
    "Header(`X-Team`, `red`)",
    "HeaderRegexp(`X-Team`, `^(red|blue)$`)",
    "Query(`mode`, `debug`)",
    "QueryRegexp(`mode`, `^d`)",
    "ClientIP(`10.0.0.100`)",
    "ClientIP(`10.0.0.128/25`)",
]
ENTRY_POINTS: list[Options] = [
    {"entryPoints": ["web"]},
    {"entryPoints": ["web"]},
    {"entryPoints": ["websecure"], "tls": True},
    {"entryPoints": ["websecure"], "tls": True},
    {"entryPoints": ["websecure"]},
    {"entryPoints": ["web", "websecure"]},
    {"tls": True},
    {},
]
RESTRICTIONS = set("basicAuth buffering forwardAuth ipAllowList rateLimit redirectRegex".split())
BAD_MIDDLEWARES: dict[str, Options] = {
    "bad subnet": {"ipAllowList": {"sourceRange": ["10.0.0.0/33"]}},
    "bad regex": {"redirectRegex": {"regex": "(", "replacement": "/"}},
    "bad user": {"basicAuth": {"users": ["alice"]}},
    "two types": {"addPrefix": {"prefix": "/a"}, "replacePath": {"path": "/b"}},
    "plugin": {"plugin": {"absent": {"enabled": True}}},
    "unsupported": {"digestAuth": {"users": ["alice:traefik:" + "0" * 32]}},
}
BAD_ROUTERS: dict[str, Options] = {
    "missing middleware": {"middlewares": ["absent"]},
    "missing in file": {"middlewares": ["absent@file"]},
    "missing service": {"service": "absent"},
    "private entry point": {"entryPoints": ["private"]},
    "TLS on the plain port": {"entryPoints": ["web"], "tls": True},
}
# Traefik drops a router if two services define one of its names differently. Shoal uses the
# definition in the router's own service, and the task's header X-Own shows that it did.
REUSED_NAMES = ["reused middleware", "reused router", "reused service"]
FLAWS = [*BAD_MIDDLEWARES, *BAD_ROUTERS, *REUSED_NAMES, "conflict", "cycle"]
SOLO_FLAWS = ["unknown option", "bad number", "bad rule"]


def flatten(key: str, value: object) -> Iterator[tuple[str, str]]:
    if value == {}:
        yield key, "true"
    elif isinstance(value, dict):
        for name, inner in value.items():
            yield from flatten(f"{key}.{name.lower()}", inner)
    elif isinstance(value, list):
        yield key, ",".join(value)
    else:
        yield key, value if isinstance(value, str) else str(value).lower()


def condition(rng: Random, depth: int) -> str:
    if depth == 0 or rng.random() < 0.6:
        text = rng.choice(MATCHERS)
    else:
        operator = rng.choice(["&&", "||"])
        text = f"({condition(rng, depth - 1)} {operator} {condition(rng, depth - 1)})"
    return f"!{text}" if rng.random() < 0.15 else text


class Configuration:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.host = f"c{seed}.test"
        self.labels: dict[str, dict[str, str]] = {name: {} for name in [*SHARED, SOLO, AUTH]}
        self.file: Options = {}
        self.routers: list[Options] = []
        self.kinds: list[str] = []
        # The routers that restrict nothing, with their service and whether they redirect to HTTPS.
        self.open_routers: list[tuple[Options, str, bool]] = []
        self.flaw = ""
        self.names = 0
        self.entry = self.rng.choice(ENTRY_POINTS)

        for index in range(self.rng.randint(1, 4)):
            self.add_router(index)
        if seed % BATCH == BATCH - 1:
            self.add_flaw(SOLO, self.rng.choice(SOLO_FLAWS))
        elif self.rng.random() < 0.2:
            self.add_flaw(SHARED[0], self.rng.choice(FLAWS))

    def new_name(self) -> str:
        self.names += 1
        return f"s{self.seed}n{self.names}"

    def define(self, owner: str, section: str, options: Options, name: str = "") -> str:
        name = name or self.new_name()
        self.labels[owner].update(flatten(f"traefik.http.{section}.{name}", options))
        return name

    def add_middleware(self, owner: str) -> str:
        if self.rng.random() < 0.1:
            members = [self.add_middleware(owner) for _ in range(2)]
            return self.define(owner, "middlewares", {"chain": {"middlewares": members}})

        options = middlewares.generate(self.rng)
        self.kinds.extend(options)
        place = self.rng.choice([owner, owner, owner, *SHARED, "file"])
        if place != "file":
            return self.define(place, "middlewares", options) + self.rng.choice(["", "", "@swarm"])

        name = self.new_name()
        self.file[name] = options
        return f"{name}@file"

    def add_service(self, owner: str) -> str:
        options: Options = {"loadBalancer": {"server": {"port": self.rng.choice([8001, 8002])}}}
        if self.rng.random() < 0.1:
            cookie = some(self.rng, secure=True, httpOnly=True, sameSite="strict")
            options["loadBalancer"]["sticky"] = {"cookie": {"name": "sticky", **cookie}}
        if self.rng.random() < 0.1:
            options["middlewares"] = [self.add_middleware(owner)]
        return self.define(owner, "services", options)

    def rule(self, index: int) -> str:
        exact = f"Host(`{self.host}`)"
        pattern = r"HostRegexp(`^([a-z]+\.)?" + self.host.replace(".", r"\.") + "$`)"
        rule = self.rng.choice([*[exact] * 5, f"({exact} || Host(`www.{self.host}`))", pattern])
        if index or self.rng.random() < 0.2:
            rule += f" && {condition(self.rng, 2)}"

        # The length is the default priority, and Traefik promises no order for equal priorities.
        while any(len(rule) == len(other["rule"]) for other in self.routers):
            rule = f"({rule})"
        return rule

    def add_router(self, index: int) -> None:
        rng = self.rng
        owner = rng.choice(SHARED)
        first_kind = len(self.kinds)
        entry = self.entry if rng.random() < 0.8 else rng.choice(ENTRY_POINTS)
        router = entry | some(rng, priority=rng.choice([1, 1000]) + index)
        router["rule"] = self.rule(index)
        router["service"] = "noop@internal" if rng.random() < 0.04 else self.add_service(owner)
        if count := rng.choice([0, 1, 1, 2, 3]):
            router["middlewares"] = [self.add_middleware(owner) for _ in range(count)]

        kinds = set(self.kinds[first_kind:])
        if not kinds & RESTRICTIONS and router["service"] != "noop@internal":
            self.open_routers.append((router, owner, "redirectScheme" in kinds))
        self.routers.append(router)
        self.define(owner, "routers", router)

    def add_flaw(self, owner: str, flaw: str) -> None:
        """Adds a router for /admin that at least one proxy can't serve, above all other routers."""
        self.flaw = flaw
        name = self.new_name()
        rule = f"Host(`{self.host}`) && PathPrefix(`/admin`)"
        service = self.define(owner, "services", {"loadBalancer": {"server": {"port": 8001}}})
        router = {"rule": rule, "priority": 5000, "service": service, "middlewares": [name]}
        router = self.entry | router | BAD_ROUTERS.get(flaw, {})
        middleware = BAD_MIDDLEWARES.get(flaw, {"stripPrefix": {"prefixes": ["/admin"]}})
        if flaw in REUSED_NAMES:
            middleware = {"headers": {"customRequestHeaders": {"X-Own": self.host}}}

        rival = {"stripPrefix": {"prefixes": ["/b"]}}
        match flaw:
            case "reused middleware":
                self.define(SHARED[1], "middlewares", rival, name)
            case "reused router":
                unused = {"rule": f"Host(`{name}.invalid.test`)", "service": SHARED[1]}
                self.define(SHARED[1], "routers", unused, name)
            case "reused service":
                balancer = {"passHostHeader": False, "server": {"port": 8002}}
                self.define(SHARED[1], "services", {"loadBalancer": balancer}, service)
            case "conflict":
                router["middlewares"] = [self.define(SHARED[1], "middlewares", rival)]
                self.define(AUTH, "middlewares", middleware, router["middlewares"][0])
            case "cycle":
                middleware = {"chain": {"middlewares": [name]}}
            case "unknown option":
                router["middleware"] = name
            case "bad number":
                router["priority"] = "high"
            case "bad rule":
                router["rule"] = f"{rule} && Country(`NZ`)"

        self.routers.append(router)
        self.define(owner, "middlewares", middleware, name)
        self.define(owner, "routers", router)

    def describe(self) -> list[str]:
        places = self.labels | {
            "file": dict(flatten("middlewares", self.file)) if self.file else {}
        }
        return [
            f"{place}: {key.removeprefix('traefik.http.')}={value}"
            for place, labels in places.items()
            for key, value in labels.items()
        ]
