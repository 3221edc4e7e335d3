"""A public and a private registry on the lab's switch, with images for two platforms."""

import gzip
import json
import shutil
import subprocess

from harness import images
from harness.lab import REGISTRY, SWITCH, Machines
from harness.wait import wait_until

PUBLIC = "registry.internal:5000"
PRIVATE = "registry.internal:5001"
LOGIN = f"login -u tester -p opensesame {PRIVATE}"
# The bcrypt hash of that password.
HTPASSWD = "tester:$2b$04$waQWmtLtUniyMG0buyBaH.U/cjrzTGlgAaxJ/u6E6RbkPH69c1w/S"
START = images.SERVER.format(start="sleep 1d")


class Registries:
    """Both serve the same images, but the private one asks for a password."""

    def __init__(self, machines: Machines) -> None:
        self.log = machines.directory / "registry-5000.log"
        self.storage = machines.directory / "registry"
        passwords = machines.directory / "htpasswd"
        passwords.write_text(HTPASSWD + "\n")
        private = {"auth": {"htpasswd": {"realm": "lab", "path": str(passwords)}}}

        for port, settings in [(5000, {}), (5001, private)]:
            config = machines.directory / f"registry-{port}.yml"
            storage = {"filesystem": {"rootdirectory": str(self.storage)}}
            address = f"{SWITCH}:{port}"
            common = {"version": "0.1", "http": {"addr": address}, "storage": storage}
            config.write_text(json.dumps(common | settings))
            with config.with_suffix(".log").open("w") as log:
                subprocess.Popen(["docker-registry", "serve", config], stdout=log, stderr=log)

        shell = machines.shell("node1")
        probe = f"curl -s {PUBLIC}/v2/ && curl -s {PRIVATE}/v2/"
        wait_until("the registries", lambda: shell.run(probe)[0] == 0, timeout_s=30)

    def push(self, name: str, version: str = "first") -> str:
        """Pushes NAME:1, whose /version identifies it. Returns the digest of its index.

        Docker pulls only its own platform, so its containerd store has an incomplete index.
        """
        repository = f"{REGISTRY}/v2/{name}"
        manifests = [
            push_platform(repository, architecture, f"{name} {version} {architecture}\n")
            for architecture in ["s390x", images.ARCHITECTURE]
        ]
        kind = images.OCI + "index.v1+json"
        index = json.dumps({"schemaVersion": 2, "mediaType": kind, "manifests": manifests}).encode()
        images.send("PUT", f"{repository}/manifests/1", index, kind)
        return images.digest(index)

    def requests(self, name: str) -> int:
        """Counts the lines that the public registry has logged about a repository."""
        return self.log.read_text().count(f"/v2/{name}/")

    def delete(self, name: str) -> None:
        shutil.rmtree(self.storage / "docker/registry/v2/repositories" / name)


def push_platform(repository: str, architecture: str, version: str) -> dict[str, object]:
    layer = images.layer({"bin/start": START, "version": version})
    platform = {"architecture": architecture, "os": "linux"}
    config = {
        **platform,
        "config": {"Env": ["PATH=/bin"], "Cmd": ["start"]},
        "rootfs": {"type": "layers", "diff_ids": [images.digest(layer)]},
    }

    kind = images.OCI + "manifest.v1+json"
    manifest = {
        "schemaVersion": 2,
        "mediaType": kind,
        "config": images.upload(repository, "config.v1+json", json.dumps(config).encode()),
        "layers": [images.upload(repository, "layer.v1.tar+gzip", gzip.compress(layer, 1))],
    }
    body = json.dumps(manifest).encode()
    digest = images.digest(body)
    images.send("PUT", f"{repository}/manifests/{digest}", body, kind)
    return {"mediaType": kind, "digest": digest, "size": len(body), "platform": platform}
