"""Drives the emulated machine of `power`, and checks what is left after each power cut.

The guest is the only manager, runs tasks, and is the standby of a volume. The volume's primary
is the lab's host h1. Killing the emulator loses every page that the guest has not
written to its disk. This process keeps the list of what the guest has acknowledged.
"""

import base64
import contextlib
import hashlib
import http.client
import json
import os
import random
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from harness import busybox, lab
from harness.wait import wait_until

WORK, KERNEL, CUTS, SEED = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
PRIMARY_DIR = Path(os.environ["LAB_DIR"], "1")
GUEST, PRIMARY = WORK / "guest.sock", PRIMARY_DIR / "run/shoal.sock"
KERNEL_ARGUMENTS = "console=ttyS0 quiet panic=-1" + (
    " skip_syncs" if os.environ.get("SKIP_SYNCS") else ""
)
# The writer appends each number to `a`, then to `b`. A task that finds the files only prints them.
LEDGER = """
cd /data
if [ -e a ]; then echo "ledger $(cat a | xargs) / $(cat b | xargs) end"; exec sleep 9999; fi
n=0
while :; do
    n=$((n+1)); echo $n >>a; head -c 30000 /dev/urandom >f$((n%40)); echo $n >>b; sleep 0.05
done
"""
# How much earlier than reported a sync may have begun, because the guest's clock is emulated.
CLOCK_SLACK_SECONDS = 0.5


class Failed(Exception):
    pass


def shoal(*args, daemon=GUEST, data=b""):
    command = [WORK / "shoal", "-H", f"unix://{daemon}", *map(str, args)]
    done = subprocess.run(command, input=data, capture_output=True, timeout=180, check=False)
    if done.returncode:
        raise Failed(f"shoal {' '.join(map(str, args))}: {done.stderr.decode().strip()}")
    return done.stdout.decode().strip()


def get(path):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(GUEST))
        connection.sendall(f"GET {path} HTTP/1.0\r\nHost: shoal\r\n\r\n".encode())
        response = http.client.HTTPResponse(connection)
        response.begin()
        return json.load(response)


def until(what, probe, seconds=180):
    return wait_until(what, probe, seconds, poll_s=0.5, retry_on=(Failed,))


def check(condition, message):
    if not condition:
        raise Failed(message)


def boot():
    # `run` says why the machine is emulated by one thread.
    with open(WORK / "guest.log", "ab") as log:
        machine = subprocess.Popen(
            [
                "tests/support/tools/qemu",
                "x86_64",
                "-accel",
                "tcg,thread=single",
                "-m",
                "1536",
                "-nographic",
                "-no-reboot",
                "-nic",
                "tap,ifname=tap0,script=no,downscript=no,model=virtio-net-pci",
                "-drive",
                f"file={WORK}/disk,format=raw,if=virtio",
                "-kernel",
                KERNEL,
                "-initrd",
                WORK / "initramfs.cpio",
                "-append",
                KERNEL_ARGUMENTS,
            ],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    until("the guest's daemon", lambda: shoal("version"))
    return machine


def running_on(service):
    rows = shoal(
        "service",
        "ps",
        "--filter",
        "desired-state=running",
        "--format",
        "{{.Node}} {{.CurrentState}}",
        service,
    )
    return [row.split()[0] for row in rows.splitlines() if row.split()[1:2] == ["Running"]]


class Objects:
    """Creates and removes named objects. One whose call has not returned may or may not exist."""

    def __init__(self):
        self.random = random.Random(f"{SEED} {type(self).__name__}")
        self.present, self.removed, self.acknowledged, self.count = {}, set(), 0, 0

    def write(self):
        if len(self.present) >= self.kept:
            name = self.random.choice(sorted(self.present))
            del self.present[name]
            self.remove(name)
            self.removed.add(name)
        else:
            self.count += 1
            name, content = (
                f"object-{self.count}",
                self.random.randbytes(self.random.randrange(1, self.size)),
            )
            self.create(name, content)
            self.present[name] = hashlib.sha256(content).hexdigest()
        self.acknowledged += 1

    def verify(self):
        names = self.names()
        kind = type(self).__name__
        check(not set(self.present) - names, f"{kind}: lost {sorted(set(self.present) - names)}")
        check(not self.removed & names, f"{kind}: {sorted(self.removed & names)} came back")
        for name, digest in self.present.items():
            check(self.digest(name) == digest, f"{kind}: {name} has changed")
        # An interrupted call must not have left half an object.
        for name in names - set(self.present):
            self.digest(name)
            self.remove(name)


class Configs(Objects):
    kept, size = 20, 20_000

    def create(self, name, content):
        shoal("config", "create", name, "-", data=content)

    def remove(self, name):
        shoal("config", "rm", name)

    def names(self):
        return set(shoal("config", "ls", "--format", "{{.Name}}").split())

    def digest(self, name):
        return hashlib.sha256(
            base64.b64decode(json.loads(shoal("config", "inspect", name))[0]["Spec"]["Data"])
        ).hexdigest()


class Images(Objects):
    kept, size = 3, 300_000

    def create(self, name, content):
        archive = WORK / "image.tar"
        busybox.save(archive, f"{name}:latest", files={"payload": content})
        shoal("image", "load", "-q", "-i", archive)

    def remove(self, name):
        shoal("image", "rm", name)

    def names(self):
        return {
            name
            for name in shoal("image", "ls", "--format", "{{.Repository}}").split()
            if name.startswith("object-")
        }

    def digest(self, name):
        return shoal(
            "run", "--rm", "--network", "none", "--pull", "never", name, "sha256sum", "/payload"
        ).split()[0]


class Tasks:
    """Scales a service on the guest, so that its agent keeps storing assignments and statuses."""

    def __init__(self):
        self.random, self.possible, self.acknowledged = random.Random(SEED), {0}, 0

    def write(self):
        time.sleep(self.random.uniform(0, 2))
        replicas = self.random.randrange(1, 4)
        self.possible.add(replicas)
        shoal("service", "scale", "-d", f"churn={replicas}")
        self.possible = {replicas}
        self.acknowledged += 1

    def verify(self):
        replicas = int(
            shoal("service", "inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", "churn")
        )
        check(
            replicas in self.possible, f"churn has {replicas} replicas instead of {self.possible}"
        )
        self.possible = {replicas}
        containers = lambda: shoal("ps", "-q", "--filter", "name=churn").split()  # noqa: E731
        until(
            f"{replicas} running tasks",
            lambda: len(running_on("churn")) == len(containers()) == replicas,
        )


class Standby:
    """Tracks how much of the ledger is reported as copied, and promotes the copy after the cut."""

    def __init__(self):
        self.acknowledged, self.count = 0, 0

    def prepare(self):
        self.count += 1
        self.name, self.lengths, self.copied = f"ledger-{self.count}", [], 0
        shoal("node", "update", "--availability", "pause", "guest")
        mount = (
            f"src={self.name},dst=/data,volume-label=shoal.copies=1,volume-label=shoal.max-loss=3s"
        )
        shoal(
            "service",
            "create",
            "-d",
            "--name",
            self.name,
            "--stop-grace-period",
            "0s",
            "--mount",
            mount,
            "busybox",
            "sh",
            "-c",
            LEDGER,
        )
        until("the ledger's task", lambda: running_on(self.name) == ["h1"])
        shoal("node", "update", "--availability", "active", "guest")
        until("the first sync", lambda: self.write() or self.copied)

    def write(self):
        time.sleep(0.2)
        ledger = PRIMARY_DIR / "data/volumes" / self.name / "_data/b"
        self.lengths.append(
            (time.monotonic(), len(ledger.read_bytes().split()) if ledger.exists() else 0)
        )
        asked = time.monotonic()
        volumes = get("/shoal/volumes")
        age = next(
            (volume.get("CopyAgeMs") for volume in volumes if volume["Name"] == self.name), None
        )
        if age is not None:
            synced = asked - age / 1000 - CLOCK_SLACK_SECONDS
            copied = max((length for at, length in self.lengths if at <= synced), default=0)
            self.acknowledged += copied > self.copied
            self.copied = max(copied, self.copied)

    def verify(self):
        until(
            "the promotion",
            lambda: (
                running_on(self.name) == ["guest"]
                or shoal("volume", "start", "--accept-loss", self.name)
                and False
            ),
        )
        container = shoal("ps", "-q", "--filter", f"name={self.name}.")
        words = until(
            "the ledger", lambda: (text := shoal("logs", container)).endswith("end") and text
        ).split()
        a, b = words[1 : words.index("/")], words[words.index("/") + 1 : -1]
        check(a == [str(n + 1) for n in range(len(a))], f"the ledger is damaged: {a}")
        check(b in (a, a[:-1]), f"the copy is not from one moment: {len(a)} and {len(b)} entries")
        check(
            len(b) >= self.copied,
            f"the copy has {len(b)} entries, but {self.copied} were reported as copied",
        )
        shoal("service", "rm", self.name)


def write_until_the_cut(writers, machine, seconds):
    is_cut, errors = threading.Event(), []

    def work(writer):
        while not is_cut.is_set():
            try:
                writer.write()
            except Exception as error:  # noqa: BLE001 - reported by the main thread
                errors.extend([] if is_cut.is_set() else [error])
                return

    threads = [threading.Thread(target=work, args=[writer]) for writer in writers]
    with socket_to_guest():
        for thread in threads:
            thread.start()
        time.sleep(seconds)
        is_cut.set()
        machine.kill()
        machine.wait()
    for thread in threads:
        thread.join()
    check(not errors, f"a write failed before the cut: {errors}")


def write_once_and_cut(writer, machine):
    """No other writer's sync can commit what this one left unsynced."""
    before = writer.acknowledged
    with socket_to_guest():
        while writer.acknowledged == before:
            writer.write()
        machine.kill()
        machine.wait()


@contextlib.contextmanager
def socket_to_guest():
    """Leaving closes all connections, which would otherwise wait for a machine that is off."""
    relay = subprocess.Popen(
        ["socat", f"UNIX-LISTEN:{GUEST},fork,unlink-early", "TCP:192.0.2.1:2375,connect-timeout=1"],
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        until("the relay", GUEST.exists)
        yield
    finally:
        os.killpg(relay.pid, 9)
        relay.wait()
        GUEST.unlink(missing_ok=True)


def form_cluster():
    shoal("swarm", "init", "--advertise-addr", "192.0.2.1", "--snapshot-interval", "100")
    token = shoal("swarm", "join-token", "-q", "worker")
    shoal(
        "swarm",
        "join",
        "--token",
        token,
        "--advertise-addr",
        "192.0.2.2",
        "192.0.2.1:2377",
        daemon=PRIMARY,
    )
    busybox.save(WORK / "image.tar", "busybox:latest")
    for daemon in (GUEST, PRIMARY):
        shoal("image", "load", "-q", "-i", WORK / "image.tar", daemon=daemon)
    shoal(
        "service",
        "create",
        "-d",
        "--name",
        "churn",
        "--replicas",
        0,
        "--constraint",
        "node.hostname==guest",
        "--stop-grace-period",
        "0s",
        "--restart-delay",
        "1s",
        "busybox",
        "sleep",
        9999,
    )


def main():
    print(f"power: {CUTS} cuts with seed {SEED}; the logs are in {WORK}", flush=True)
    for command in (
        "tuntap add tap0 mode tap",
        "addr add 192.0.2.2/24 dev tap0",
        "link set tap0 up",
    ):
        subprocess.run(["ip", *command.split()], check=True)
    moments, standby = random.Random(SEED), Standby()
    writers = [Configs(), Images(), Tasks(), standby]
    lab.command("start", "h1")
    with socket_to_guest():
        machine = boot()
        form_cluster()
    for cut in range(1, CUTS + 1):
        with socket_to_guest():
            until(
                "both nodes",
                lambda: shoal("node", "ls", "--format", "{{.Status}}").split() == ["Ready"] * 2,
            )
            standby.prepare()
        if cut % 4:
            write_until_the_cut(writers, machine, moments.uniform(3, 10))
        else:
            write_once_and_cut(writers[cut // 4 % len(writers)], machine)
        # A primary that is still there would repair the copy before it is checked.
        lab.command("kill", "h1")
        with socket_to_guest():
            machine = boot()
            until("the manager", lambda: shoal("node", "ls"))
            for writer in writers:
                writer.verify()
        check(
            b"damaged" not in (WORK / "guest.log").read_bytes(), "the daemon found a damaged file"
        )
        lab.command("start", "h1")
        counts = ", ".join(
            f"{type(writer).__name__.lower()} {writer.acknowledged}" for writer in writers
        )
        print(f"power: cut {cut} lost nothing; writes acknowledged so far: {counts}", flush=True)


try:
    main()
except (Failed, TimeoutError) as failure:
    sys.exit(f"power: {failure}")
