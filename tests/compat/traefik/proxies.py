"""Runs Shoal with Traefik as one of its services, and gives both the same configurations."""

import json
import shutil
import tarfile
from functools import partial
from pathlib import Path

from client import Client
from configuration import AUTH, SHARED, SOLO, Configuration, flatten
from harness import dns, lab, paths
from harness.engine import Engine, Json, Refused
from harness.wait import wait_until
from traffic import CLIENTS, Request

IMAGE = "registry.internal:5000/host-programs:latest"
TRAEFIK_PORTS = {"http": 8080, "https": 8443}
TRAEFIK_OPTIONS = """
    --global.checknewversion=false --global.sendanonymoususage=false
    --entrypoints.web.address=:80 --entrypoints.private.address=:81
    --entrypoints.websecure.address=:443 --entrypoints.websecure.http.tls=true
    --entrypoints.web.asdefault=true --entrypoints.websecure.asdefault=true
    --providers.swarm.endpoint=unix:///shoal.sock --providers.swarm.exposedbydefault=false
    --providers.swarm.network=web --providers.swarm.refreshseconds=500ms
    --providers.file.directory=/shared/dynamic --providers.providersthrottleduration=10ms
    --log.filepath=/shared/traefik.log --log.nocolor=true
""".split()


def marker(batch: str) -> Json:
    return {"headers": {"customResponseHeaders": {"X-Batch": batch}}}


def sentinel(name: str, middleware: str) -> dict[str, str]:
    router = {"rule": f"Host(`{name}.test`)", "service": name, "middlewares": middleware}
    service = {"loadBalancer": {"server": {"port": 8001}}}
    return dict(flatten("traefik.http", {"routers": {name: router}, "services": {name: service}}))


class Proxies:
    def __init__(self, machines: lab.Machines, traefik: str) -> None:
        machines.add_hosts(1)
        lab.ip(f"addr add {CLIENTS[1]}/24 dev br0")
        dns.start()
        machines.shell("node1").check("systemctl start shoal")
        self.engine = Engine(f"unix://{machines.shell('node1').home}/run/shoal/shoal.sock")
        self.file_error = ""
        self.rejected: dict[int, str] = {}

        self.shared = machines.shared
        (self.shared / "dynamic").mkdir()
        (self.shared / "journal").touch()
        shutil.copy(Path(__file__).with_name("backend.py"), self.shared)
        journal = (self.shared / "journal").open("rb")
        self.shoal = Client({"http": 80, "https": 443}, journal)
        self.traefik = Client(TRAEFIK_PORTS, journal)

        pool = ["--default-addr-pool", "10.20.0.0/16"]
        self.command("swarm", "init", "--advertise-addr", lab.NODES["node1"], *pool)
        self.command("swarm", "update", "--traefik-labels", "on")
        self.command("network", "create", "--driver", "overlay", "web")
        self.import_image()
        self.start_services(traefik)

    def command(self, *arguments: str) -> str:
        return self.engine.run(paths.SHOAL, list(arguments), {})

    def import_image(self) -> None:
        """The image has only links into /usr, which the tasks mount from this machine."""
        with tarfile.open(self.shared / "image.tar", "w") as archive:
            for name in ("lib", "lib64"):
                link = tarfile.TarInfo(name)
                link.type, link.linkname = tarfile.SYMTYPE, f"usr/{name}"
                archive.addfile(link)
        self.command("import", str(self.shared / "image.tar"), IMAGE)

    def start_services(self, traefik: str) -> None:
        create = ["service", "create", "--detach", "--no-resolve-image", "--network=web"]
        create += ["--mount=type=bind,src=/usr,dst=/usr,ro", "--mount=type=tmpfs,dst=/tmp"]
        create += ["--mount=type=bind,src=/mnt,dst=/shared"]
        options = [
            f"--mount=type=bind,src={traefik},dst=/traefik,ro",
            "--mount=type=bind,src=/run/shoal/shoal.sock,dst=/shoal.sock",
            f"--publish=mode=host,published={TRAEFIK_PORTS['http']},target=80",
            f"--publish=mode=host,published={TRAEFIK_PORTS['https']},target=443",
        ]
        self.command(*create, "--name=traefik", *options, IMAGE, "/traefik", *TRAEFIK_OPTIONS)

        # With a route from the start, no later change of labels has to replace a task.
        for name in [AUTH, SOLO, *SHARED]:
            labels = [f"--label={key}={value}" for key, value in self.labels(name, "start").items()]
            program = ["/usr/bin/python3", "/shared/backend.py", name]
            self.command(*create, f"--name={name}", *labels, IMAGE, *program)
        self.wait_for([AUTH, SOLO, *SHARED], "start")

    def labels(self, name: str, batch: str) -> dict[str, str]:
        labels = dict(flatten(f"traefik.http.middlewares.{name}", marker(batch)))
        if name == AUTH:
            # Shoal's proxy only connects to the ports that a service's labels name.
            labels["shoal.http"] = ":9000,:9001"
        return labels | sentinel(name, name) | {"traefik.enable": "true"}

    def wait_for_sentinel(self, client: Client, name: str, batch: str) -> None:
        def is_current() -> bool:
            outcome = client.send(Request(f"{name}.test", "https"))
            client.close()
            return outcome.status == 200 and outcome.client.get("x-batch") == batch

        side = "Shoal" if client is self.shoal else "Traefik"
        wait_until(f"{side} to serve {name}.test ({batch})", is_current, 60, 0.1)

    def wait_for(self, names: list[str], batch: str) -> None:
        for name in names:
            self.wait_for_sentinel(self.shoal, name, batch)
            self.wait_for_sentinel(self.traefik, name, batch)

    def wait_for_certificates(self) -> None:
        """Shoal issues a name's certificate after adding its routes, and in no fixed order."""
        routes = self.engine.get("/shoal/web")
        names = {it["Host"].replace("*", "www") for it in routes if it["IsPending"] or it["Issuer"]}
        for name in sorted(names):
            is_served = partial(self.shoal.completes_handshake, name)
            wait_until(f"Shoal to serve a certificate for {name}", is_served, 60, 0.1)

    def set_file(self, batch: str, middlewares: Json) -> None:
        draft = self.shared / "draft.yml"
        draft.write_text(json.dumps({"http": {"middlewares": middlewares}}, indent=1))
        self.command("config", "create", f"{batch}.yml", str(draft))
        draft.rename(self.shared / "dynamic/file.yml")
        try:
            self.command("swarm", "update", "--traefik-file", f"{batch}.yml")
        except Refused as error:
            self.file_error = str(error)

    def set_labels(self, name: str, labels: dict[str, str]) -> None:
        service = self.engine.get(f"/services/{name}")
        path = f"/services/{name}/update?version={service['Version']['Index']}"
        self.engine.request(path, service["Spec"] | {"Labels": labels}).read()

    def add_accepted(
        self, name: str, labels: dict[str, str], configurations: list[Configuration]
    ) -> dict[str, str]:
        """Returns the service's new labels. Bisects to leave out any that Shoal rejects."""
        added = {key: value for it in configurations for key, value in it.labels[name].items()}
        try:
            self.set_labels(name, labels | added)
            return labels | added
        except Refused as error:
            if len(configurations) == 1:
                self.rejected[configurations[0].seed] = str(error)
                return labels

        middle = len(configurations) // 2
        labels = self.add_accepted(name, labels, configurations[:middle])
        return self.add_accepted(name, labels, configurations[middle:])

    def deploy(self, configurations: list[Configuration]) -> None:
        batch = f"batch-{configurations[0].seed}"
        middlewares = {name: it for each in configurations for name, it in each.file.items()}
        self.set_file(batch, middlewares | {"marker": marker(batch)})
        for name in [SOLO, *SHARED]:
            self.add_accepted(name, self.labels(name, batch), configurations)

        # Both proxies read all services at once, so the last update vouches for the earlier ones.
        labels = self.labels(AUTH, batch) | sentinel("file", "marker@file")
        self.add_accepted(AUTH, labels, configurations)
        self.wait_for([AUTH], batch)
        self.wait_for_sentinel(self.traefik, "file", batch)
        if not self.file_error:
            self.wait_for_sentinel(self.shoal, "file", batch)
        self.wait_for_certificates()
