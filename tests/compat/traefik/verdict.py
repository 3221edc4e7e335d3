"""Finds the differences between two outcomes, and names the intended ones."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from urllib.parse import unquote

from client import NO_HANDSHAKE, NO_RESPONSE, Message, Outcome
from configuration import REUSED_NAMES, Configuration
from traffic import Request

EXPOSED = "SHOAL SERVES A REQUEST THAT TRAEFIK REFUSES"
OWN_DEFINITION = "SERVED THOUGH TRAEFIK DROPS THE ROUTER: a service's own definition of a name wins"
# Each hop chooses its own framing. The bodies themselves are compared.
IGNORED = {"date", "connection", "content-length", "transfer-encoding"}


@dataclass
class Exchange:
    configuration: Configuration
    request: Request
    traefik: Outcome
    shoal: Outcome


@dataclass
class Difference:
    fact: str
    traefik: object
    shoal: object


def normalize(name: str, value: str | None) -> object:
    if value and name == "set-cookie":
        cookies = re.sub(r"sticky=[^;]+", "sticky=TASK", value).split(", ")
        return sorted(sorted(cookie.split("; ")) for cookie in cookies)
    if value and name == "vary":
        return sorted(set(re.split(r", *", value.lower())))
    return value


def compare(receiver: str, traefik: Message, shoal: Message) -> Iterator[Difference]:
    for name in sorted((traefik | shoal).keys() - IGNORED):
        if normalize(name, traefik.get(name)) != normalize(name, shoal.get(name)):
            yield Difference(f"{receiver} {name}", traefik.get(name), shoal.get(name))


def differences(traefik: Outcome, shoal: Outcome) -> Iterator[Difference]:
    routes = [[seen[":server"] for seen in it.auth + it.task] for it in (traefik, shoal)]
    if shoal.task and not traefik.task:
        yield Difference(EXPOSED, traefik.status, shoal.status)
    elif traefik.status != shoal.status or traefik.status == NO_RESPONSE:
        yield Difference("status", traefik.status, shoal.status)
    elif routes[0] != routes[1]:
        yield Difference("servers", *routes)
    else:
        yield from compare("client", traefik.client, shoal.client)
        for pair in zip(traefik.task, shoal.task, strict=True):
            yield from compare("task", *pair)
        for pair in zip(traefik.auth, shoal.auth, strict=True):
            yield from compare("auth", *pair)


def blocks_flawed_router(exchange: Exchange, it: Difference) -> bool:
    flaw = exchange.configuration.flaw
    # Shoal can't tell which paths an invalid rule was meant to protect.
    is_affected = flaw == "bad rule" or "/admin" in unquote(exchange.request.target)
    if it.fact != "status" or not flaw or flaw in REUSED_NAMES or not is_affected:
        return False
    return it.shoal == 503 or is_https_redirect(exchange)


def uses_own_definition(exchange: Exchange) -> bool:
    configuration = exchange.configuration
    marks = [seen.get("x-own") for seen in exchange.shoal.task]
    return (
        configuration.flaw in REUSED_NAMES
        and "/admin" in unquote(exchange.request.target)
        and marks == [configuration.host]
        and not any("x-own" in seen for seen in exchange.traefik.task)
    )


def is_https_redirect(exchange: Exchange) -> bool:
    request, shoal = exchange.request, exchange.shoal
    location = rf"https://(?i:{re.escape(request.host)})\.?{re.escape(request.target)}"
    is_redirect = request.scheme == "http" and shoal.status == 308
    return is_redirect and bool(re.fullmatch(location, shoal.client.get("location", "")))


def redirects_to_https(exchange: Exchange, it: Difference) -> bool:
    if not is_https_redirect(exchange):
        return False

    entries = [router.get("entryPoints") for router in exchange.configuration.routers]
    if exchange.traefik.status == 404:
        return any(entry != ["web"] for entry in entries)
    return any(entry in (None, ["web", "websecure"]) for entry in entries)


def is_left_to_https_routers(exchange: Exchange) -> bool:
    """Whether Traefik may have used a router that Shoal only applies to plain HTTP."""
    if exchange.request.scheme != "https" or exchange.traefik.status != 200:
        return False

    routers = exchange.configuration.routers
    secure = [it for it in routers if "tls" in it or it.get("entryPoints") == ["websecure"]]
    for router, owner, redirects in exchange.configuration.open_routers:
        if router in secure or router.get("entryPoints") == ["web"]:
            continue
        # Without entry points, the HTTPS routers of other configurations count too.
        has_sibling = secure or "entryPoints" not in router
        has_twin = any(conditions(it["rule"]) == conditions(router["rule"]) for it in secure)
        is_used = all(seen[":server"].startswith(owner) for seen in exchange.traefik.task)
        if is_used and (has_twin or (redirects and has_sibling)):
            return True
    return False


def conditions(rule: str) -> str:
    """The parts of a rule that say more than the host's name."""
    return re.sub(r"Host\(.*?\)|PathPrefix\(`/`\)|[()&| ]", "", rule)


def refuses_handshake(exchange: Exchange, it: Difference) -> bool:
    return it.fact == "status" and it.traefik in (400, 404) and it.shoal == NO_HANDSHAKE


def refuses_ambiguous_path(exchange: Exchange, it: Difference) -> bool:
    path = exchange.request.target.partition("?")[0]
    is_ambiguous = re.search(r"(?i)//|\.(/|$)|%(00|2e|2f|5c|61)|;", path)
    return it.fact == "status" and it.shoal == 400 and bool(is_ambiguous)


def refuses_ambiguous_host(exchange: Exchange, it: Difference) -> bool:
    has_dot = exchange.request.headers["Host"].endswith(".")
    has_pattern = any("HostRegexp" in router["rule"] for router in exchange.configuration.routers)
    return it.fact == "status" and it.shoal == 400 and has_dot and has_pattern


def respell(target: str) -> str:
    """Applies the changes that Traefik makes to the spelling of the generated targets."""
    path, mark, query = target.partition("?")
    path = path.replace("%2f", "%2F").replace("%7E", "~").replace("%61", "a")
    path = path.replace("/./", "/").removesuffix("/.")
    return re.sub("(?<!:)//+", "/", path) + mark + query.replace(";", "&")


def keeps_spelling(exchange: Exchange, it: Difference) -> bool:
    facts = ("task :target", "task x-replaced-path", "auth x-forwarded-uri", "client location")
    return it.fact in facts and respell(str(it.shoal)) == respell(str(it.traefik))


def spares_event_stream(exchange: Exchange, it: Difference) -> bool:
    is_stream = exchange.shoal.client.get("content-type") == "text/event-stream"
    return is_stream and it == Difference("client content-encoding", "gzip", None)


def always_sends_port(exchange: Exchange, it: Difference) -> bool:
    port = "80" if exchange.request.scheme == "http" else "443"
    return it == Difference("auth x-forwarded-port", None, port)


def words_own_responses(exchange: Exchange, it: Difference) -> bool:
    traefik = exchange.traefik
    is_relayed = traefik.task or traefik.client.get(":body", "").startswith("backend:")
    if it.fact == "client x-content-type-options":
        return traefik.status == 404
    return not is_relayed and it.fact in ("client :body", "client content-type")


def omits_server_name(exchange: Exchange, it: Difference) -> bool:
    return it.fact.endswith(" x-forwarded-server") and it.shoal is None


def drops_forwarded(exchange: Exchange, it: Difference) -> bool:
    return it.fact.endswith(" forwarded") and it.shoal is None


def omits_go_defaults(exchange: Exchange, it: Difference) -> bool:
    if it.fact == "task accept-encoding" and "Accept-Encoding" in exchange.request.headers:
        return False
    defaults = [("accept-encoding", "gzip"), ("user-agent", "Go-http-client/1.1")]
    return it.shoal is None and (it.fact.split()[-1], it.traefik) in defaults


def has_own_clock(exchange: Exchange, it: Difference) -> bool:
    if it.fact == "client retry-after":
        return all(3300 < int(str(seconds or 0)) <= 3600 for seconds in (it.traefik, it.shoal))
    return it.fact == "client x-retry-in" and exchange.shoal.status == 429


INTENDED: dict[str, Callable[[Exchange, Difference], bool]] = {
    "a broken or unsupported router responds with 503": blocks_flawed_router,
    "a router for HTTPS redirects plain HTTP": redirects_to_https,
    "a name without a route has no certificate": refuses_handshake,
    "an ambiguous path gets 400": refuses_ambiguous_path,
    "a final dot that changes the result of HostRegexp gets 400": refuses_ambiguous_host,
    "the client's spelling of a URL is kept": keeps_spelling,
    "event streams aren't compressed": spares_event_stream,
    "the auth server always gets X-Forwarded-Port": always_sends_port,
    "the proxy's own responses have other text": words_own_responses,
    "X-Forwarded-Server isn't sent": omits_server_name,
    "a client's Forwarded header is dropped": drops_forwarded,
    "the default headers of Go's client aren't added": omits_go_defaults,
    "the time to wait after 429 depends on the clock": has_own_clock,
    "an open router beside routers for HTTPS only gets plain HTTP": (
        lambda exchange, _: is_left_to_https_routers(exchange)
    ),
}


def intention(exchange: Exchange, difference: Difference) -> str | None:
    if uses_own_definition(exchange):
        return OWN_DEFINITION
    if difference.fact == EXPOSED:
        return None
    return next((name for name, holds in INTENDED.items() if holds(exchange, difference)), None)
