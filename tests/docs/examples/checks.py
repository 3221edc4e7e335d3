"""Checks that one example does what its README says. This runs inside the lab."""

import json
import re
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from example import Example
from harness import lab, paths

MAX_LOSS_S = 30


def web_app(example: Example) -> None:
    example.run(example.readme("Deploy"))
    password = example.run(example.readme("Check")).splitlines()[-1]
    api = example.curl("reader.example.com", "/v1/categories") + f" -u admin:{password}"

    def add_row(title: str) -> None:
        example.run(f"{api} --json '{json.dumps({'title': title})}'")

    def expect_rows(what: str, *titles: str) -> None:
        wanted = {"All", *titles}
        example.expect(what, api, lambda text: {row["title"] for row in json.loads(text)} == wanted)

    expect_rows("the migrated application responds over HTTPS")
    add_row("saved")
    example.run(example.readme("Back up"))
    # The hourly backup could otherwise become the latest one.
    backup = max(re.findall(r"\S+T\S+Z", example.run("shoal volume backups reader_data")))

    add_row("replicated")
    time.sleep(MAX_LOSS_S)
    example.fail_node_of("reader_db")
    expect_rows("the rows survive a failover", "saved", "replicated")

    example.run(f"shoal volume restore reader_data --at {backup}")
    expect_rows("a restore returns to the backup", "saved")


def start_webhook(log: Path) -> str:
    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            with log.open("ab") as file:
                file.write(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response_only(200)
            self.end_headers()

    server = HTTPServer((lab.SWITCH, 0), Webhook)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://{lab.SWITCH}:{server.server_port}/"


def monitoring(example: Example) -> None:
    for node, address in lab.NODES.items():
        edit = f"sed -i '1i metrics_addr = \"{address}:9323\"' /etc/shoal/shoal.toml"
        example.machines.shell(node).check(f"{edit} && systemctl restart shoal")
    example.expect("the nodes are back", "shoal node ls", lambda text: text.count("Ready") == 3)

    example.run(f"WEBHOOK_URL={start_webhook(example.files / 'alerts')}")
    example.run(example.readme("Deploy"))
    example.run(example.readme("Check") + " &")
    query = "curl -sSf -m 10 http://127.0.0.1:9090/api/v1/query --data-urlencode query="
    for what, series, count in [
        ("all targets are up", "up == 1", 6),
        ("each host reports its disk", 'node_filesystem_size_bytes{mountpoint="/"}', 3),
    ]:
        example.expect(what, f"{query}'count({series}) == {count}' | grep value")

    dashboard = json.loads((Path(__file__).parents[3] / "deploy/grafana/shoal.json").read_text())
    for panel in dashboard["panels"]:
        series = panel["targets"][0]["expr"].replace("$service", ".+")
        series = series.replace("$__rate_interval", "5m")
        example.expect(f"Grafana can show: {panel['title']}", f"{query}'{series}' | grep value")

    example.fail_node_of("monitoring_prometheus")
    example.expect("Prometheus reports the loss of its own node", "grep ShoalNodeDown alerts")


def etcd(example: Example) -> None:
    example.run(example.readme("Deploy"))
    health = example.readme("Check")
    example.expect("three members are healthy", health, lambda text: text.count("is healthy") == 3)
    example.run("shoal exec etcd_etcd.1 etcdctl put key-1 before-the-failure")
    example.run(example.readme("Back up"))
    assert b"before-the-failure" in (example.files / "snapshot.db").read_bytes()

    example.fail_node_of("etcd_etcd")
    example.expect("two members have a quorum", "shoal exec etcd_etcd.2 etcdctl put key-2 during")

    example.recover()
    example.expect(
        "the third member catches up",
        "shoal exec etcd_etcd.1 etcdctl get --prefix key- --print-value-only",
        lambda text: text.split() == ["before-the-failure", "during"],
    )


def ci_previews(example: Example) -> None:
    output = example.run(example.readme("Prepare the cluster"))
    # The README's rule for production needs GitHub.
    output += "\n" + example.run("shoal token create production --grant deploy:shop")
    preview, production = re.findall(r"(?m)^\S{30,}$", output)
    example.run(
        "echo 127.0.0.1 shoal.example.com >>/etc/hosts && cp /mnt/ca/root.pem /srv/ca.pem && "
        f"export PATH=$PATH:{paths.DOCKER.parent} REGISTRY_USER=ci PUSH_PASSWORD=a PULL_PASSWORD=b "
        "DOMAIN=shop.example.com PREVIEW_DOMAIN=preview.example.com PREVIEW_LIFETIME=45s"
    )
    remote = "SHOAL_HOST=tcp://shoal.example.com:443 DOCKER_CERT_PATH=/srv SHOAL_TOKEN="
    example.expect("the API accepts a token", f"{remote}{preview} shoal stack ls")

    def build(tag: str, change: str) -> None:
        example.run(f"{change} && export IMAGE=registry.internal:5000/shop:{tag}")
        example.shell.check("DOCKER_HOST=unix:///run/shoal/shoal.sock ./pipeline.sh build")

    build("main", "true")
    example.run(f"{remote}{production} ./pipeline.sh production")
    shop = example.curl("shop.example.com") + " | grep 'is open'"
    example.expect("production is live", shop)

    build("proposal", "echo proposal >site/index.html")
    example.run(f"{remote}{preview} ./pipeline.sh preview 42")
    page = example.curl("pr-42.preview.example.com")
    example.expect("the preview shows the change", page, lambda text: text == "proposal")
    assert example.shell.run(f"{remote}{preview} ./pipeline.sh production")[0] == 1
    example.expect("the preview's token can't change production", shop)

    build("broken", "echo 'CMD exit 1' >>Dockerfile")
    assert example.shell.run(f"{remote}{production} ./pipeline.sh production")[0] == 1
    example.expect("a broken version fails the job, and production still works", shop)

    services = "shoal service ls --format '{{.Name}}'"
    example.expect("the preview expires", services, lambda text: text == "shop_web")


CHECKS = {"web-app": web_app, "monitoring": monitoring, "etcd": etcd, "ci-previews": ci_previews}


def main(name: str) -> None:
    example = Example(lab.Machines(), name)
    try:
        example.start()
        CHECKS[name](example)
    except (AssertionError, TimeoutError, lab.LabError):
        example.describe()
        raise


if __name__ == "__main__":
    main(*sys.argv[1:])
