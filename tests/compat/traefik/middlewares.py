"""Generates middlewares, as the nested options of Traefik's dynamic configuration."""

from random import Random
from typing import Any

Options = dict[str, Any]
# The password is "secret", at bcrypt's lowest cost.
USER = "alice:$2b$04$UplfcZMDyu.yMuaiDXQQQufTXokADrQ3lI.eFsXQA2lvGN.Kidd8y"
RANGES = ["10.0.0.254", "10.0.0.100/32", "10.0.0.128/25", "10.0.0.0/24", "192.0.2.0/24", "fd00::/8"]


def some(rng: Random, **options: object) -> Options:
    return {name: value for name, value in options.items() if rng.random() < 0.35}


def basic_auth(rng: Random) -> Options:
    options = some(rng, realm="staff", removeHeader=True, headerField="Remote-User")
    return {"basicAuth": {"users": [USER], **options}}


def allow_list(rng: Random) -> Options:
    options: Options = {"sourceRange": rng.sample(RANGES, 2)}
    if rng.random() < 0.2:
        options["ipStrategy"] = rng.choice([{"depth": 1}, {"excludedIPs": ["10.0.0.100"]}])
    return {rng.choice(["ipAllowList", "ipAllowList", "ipWhiteList"]): options}


def forward_auth(rng: Random) -> Options:
    options = some(
        rng,
        trustForwardHeader=rng.random() < 0.7,
        authResponseHeaders=["Remote-User", "Remote-Email"],
        authResponseHeadersRegex="^Remote-",
        authRequestHeaders=["Cookie"],
        addAuthCookiesToResponse=["fresh"],
    )
    # Nothing listens on port 9001.
    port = 9001 if rng.random() < 0.05 else 9000
    return {"forwardAuth": {"address": f"http://auth:{port}/verify?from=proxy", **options}}


def rate_limit(rng: Random) -> Options:
    # The bucket never refills during a run, so the machine's speed doesn't matter.
    return {"rateLimit": {"average": 1, "period": "1h", "burst": rng.randint(1, 5)}}


def headers(rng: Random) -> Options:
    options = some(
        rng,
        customRequestHeaders=rng.choice([{"X-Team": "set"}, {"Remote-User": ""}]),
        customResponseHeaders=rng.choice(
            [{"X-Mark": f"m{rng.randrange(9)}"}, {"X-Powered-By": ""}]
        ),
        frameDeny=True,
        contentTypeNosniff=True,
        stsSeconds=600,
        stsIncludeSubdomains=True,
        referrerPolicy="same-origin",
    )
    return {"headers": options or {"browserXssFilter": True}}


def cors(rng: Random) -> Options:
    origins = [
        {"accessControlAllowOriginList": ["*"]},
        {"accessControlAllowOriginList": ["https://app.test", "https://second.test"]},
        {"accessControlAllowOriginListRegex": [r"^https://a.+\.test$"]},
    ]
    options = some(
        rng,
        accessControlAllowCredentials=True,
        accessControlAllowHeaders=["X-Team", "Authorization"],
        accessControlAllowMethods=["GET", "DELETE"],
        accessControlExposeHeaders=["X-Mark", "X-Why"],
        accessControlMaxAge=100,
        addVaryHeader=True,
    )
    return {"headers": rng.choice(origins) | options}


def rewrite(rng: Random) -> Options:
    choices = [
        {"stripPrefix": {"prefixes": rng.sample(["/api", "/api/v1", "/admin/", "/docs"], 2)}},
        {"stripPrefixRegex": {"regex": [rng.choice(["/api/v[0-9]+", "^/[a-z]+/"])]}},
        {"addPrefix": {"prefix": rng.choice(["/inner", "/api"])}},
        {"replacePath": {"path": rng.choice(["/fixed", "/a%20b"])}},
        {"replacePathRegex": {"regex": "^/(api|docs)/(.*)", "replacement": "/new/${2}/$1"}},
    ]
    return rng.choice(choices)


def redirect(rng: Random) -> Options:
    options = some(rng, permanent=True)
    if rng.random() < 0.5:
        return {"redirectScheme": {"scheme": "https", **options}}

    options |= {"regex": "^https?://([^/]+)/docs(.*)", "replacement": "https://docs.${1}/en${2}"}
    return {"redirectRegex": options}


def compress(rng: Random) -> Options:
    return {"compress": some(rng, minResponseBodyBytes=2000, excludedContentTypes=["text/html"])}


def buffering(rng: Random) -> Options:
    return {"buffering": {"maxRequestBodyBytes": rng.choice([99, 100])}}


def generate(rng: Random) -> Options:
    common = [basic_auth, allow_list, forward_auth, headers, cors, rewrite, rewrite, redirect]
    return rng.choice([*common, *common, compress, compress, rate_limit, buffering])(rng)
