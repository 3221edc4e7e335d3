"""Generates the requests for a configuration."""

from base64 import b64encode
from dataclasses import dataclass, field
from random import Random

from configuration import Configuration

CLIENTS = ["10.0.0.254", "10.0.0.100"]
REQUESTS = 24
PATHS = "/ /api /api/ /apiary /api/v1/items /admin /admin/users /docs /docs/a.PNG /other".split()
ODD_PATHS = """
    //admin /api//v1/items /docs/../admin /./admin/users /docs/%2e%2e/admin /%61dmin /ADMIN
    /admin%2Fusers /api/a%2fb /api/a%20b /api/%C3%A9 /admin;x=1 /api/..%2Fadmin /api/%252e
    /admin/.. /../api /api/. /api../admin /api/a%5Cb /api/a%3Fb /api/%00 /api/%zz /api/%7Ea
""".split()
QUERIES = ["?mode=debug", "?mode=x&mode=debug", "?mode=%64ebug", "?a=1;mode=debug", "?a=b+c%2F"]
FORGED = {
    "X-Forwarded-For": "192.0.2.7",
    "X-Real-Ip": "192.0.2.7",
    "X-Forwarded-Proto": "https",
    "X-Forwarded-Host": "forged.test",
    "X-Forwarded-Port": "1",
    "X-Forwarded-Uri": "/forged",
    "X-Forwarded-Method": "PUT",
    "X-Forwarded-Prefix": "/forged",
    "Forwarded": "for=192.0.2.7",
    "Remote-User": "forged",
    "Remote-Email": "forged",
    "Connection": "Remote-User, X-Real-Ip",
}
LOGINS = [b"alice:secret"] * 6 + [b"alice:wrong", b"bob:secret"]
SESSIONS = ["alice"] * 5 + ["guest", "guest", "expired", "crash"]
TYPES = ["text/plain", "text/html", "application/json", "image/png", "text/event-stream"]
# Each header has a probability and its possible values.
HEADERS = {
    "Authorization": (0.8, [f"Basic {b64encode(login).decode()}" for login in LOGINS]),
    "Cookie": (0.85, [f"session={name}" for name in SESSIONS]),
    "X-Team": (0.4, ["red", "red", "blue", "RED"]),
    "Origin": (0.4, ["https://app.test", "https://other.test"]),
    "Accept-Encoding": (0.8, ["gzip", "gzip", "deflate, gzip", "identity", "gzip;q=0"]),
    "X-Reply": (0.6, [f"{size} {kind}" for size in (1023, 1024, 5000) for kind in TYPES]),
}


@dataclass
class Request:
    host: str
    scheme: str = "http"
    client: str = CLIENTS[0]
    method: str = "GET"
    target: str = "/"
    headers: dict[str, str] = field(default_factory=dict)
    body_size: int = 0
    is_chunked: bool = False


def generate_one(rng: Random, configuration: Configuration) -> Request:
    host = rng.choice([""] * 11 + ["www."]) + configuration.host
    usual = "http" if configuration.entry.get("entryPoints") == ["web"] else "https"
    request = Request(host, rng.choice([*[usual] * 5, "http", "https"]), rng.choice(CLIENTS))
    # Traefik has separate rate limits for a router's HTTP and HTTPS sides.
    if "rateLimit" in configuration.kinds:
        request.scheme = usual

    request.method = rng.choice(["GET"] * 6 + ["POST", "POST", "HEAD", "DELETE", "OPTIONS"])
    request.target = rng.choice(ODD_PATHS if rng.random() < 0.25 else PATHS)
    if rng.random() < 0.3:
        request.target += rng.choice(QUERIES)

    port = 80 if request.scheme == "http" else 443
    request.headers["Host"] = rng.choice([*[host] * 30, host.upper(), f"{host}:{port}", f"{host}."])
    request.headers["User-Agent"] = "comparison"
    for name, (probability, values) in HEADERS.items():
        if rng.random() < probability:
            request.headers[name] = rng.choice(values)
    if rng.random() < 0.25:
        request.headers.update(rng.sample(list(FORGED.items()), 4))
    if request.method == "OPTIONS" and rng.random() < 0.8:
        request.headers.setdefault("Origin", "https://app.test")
        request.headers["Access-Control-Request-Method"] = "DELETE"

    if request.method == "POST" or (request.method == "GET" and rng.random() < 0.05):
        request.body_size = rng.choice([5, 100, 300])
        request.is_chunked = request.method == "GET" or rng.random() < 0.4
    return request


def generate(configuration: Configuration) -> list[Request]:
    rng = Random(f"requests {configuration.seed}")
    return [generate_one(rng, configuration) for _ in range(REQUESTS)]
