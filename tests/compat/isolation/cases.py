"""The options and the odd images that both engines are given.

In options, `{work}` is the test's directory, where `run` has mounted `plain` and `strict`.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Image:
    """Additions to a busybox image."""

    config: dict[str, object] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Case:
    name: str
    options: str = ""
    image: Image | None = None
    exec_options: str = ""
    # A `container` or a `task` is probed in its main process, a health check and an exec. For a
    # `build`, the options are the start of a Dockerfile that ends with the probe.
    kind: str = "container"


def volume_at(path: str, link_to: str = "") -> Image:
    return Image({"Volumes": {path: {}}}, links={path[1:]: link_to} if link_to else {})


NUMERIC_NAMES = Image(
    files={"etc/passwd": "1000:x:0:0::/root:/bin/sh\n", "etc/group": "2000:x:0:\n3000:x:6:\n"}
)
UID_MINUS_ONE = Image(files={"etc/passwd": "app:x:4294967295:4294967295::/:/bin/sh\n"})
BINDS = (
    "-v {work}/plain:/m/rw -v {work}/plain:/m/ro:ro -v {work}/plain/file:/m/file:ro "
    "-v {work}/strict:/m/strict-rw -v {work}/strict:/m/strict-ro:ro"
)
LIMITS = "--ulimit nofile=100:200 --ulimit core=0 --sysctl net.core.somaxconn=77"
BOUND_VOLUME = (
    """--mount 'dst=/m/bound,volume-opt=type=none,"volume-opt=o=bind,ro,nosuid","""
    "volume-opt=device={work}/plain'"
)

CASES = [
    Case("default"),
    Case("user", "-u user --group-add 77 -w /m/new -v /m/a/volume", exec_options="-u nobody"),
    Case("stdin-and-init", "-i --init", exec_options="-i -u 1"),
    Case("terminal", "-t -u 1000:1000", exec_options="-t"),
    Case("no-capabilities", "--cap-drop ALL --security-opt no-new-privileges"),
    Case("more-capabilities", "--cap-add NET_ADMIN --cap-add SYS_ADMIN", exec_options="-u user"),
    Case("privileged", "--privileged --device /dev/zero:/dev/renamed"),
    Case("privileged-exec", exec_options="--privileged"),
    Case("unconfined", "--security-opt seccomp=unconfined --security-opt systempaths=unconfined"),
    Case("read-only", "--read-only --tmpfs /m/a --tmpfs /m/b:exec,size=1m --shm-size 2m"),
    Case("binds", BINDS),
    Case("volumes", f"-v named:/m/rw -v named:/m/ro:ro {BOUND_VOLUME}"),
    Case("devices", "--device /dev/urandom:/dev/random --device-cgroup-rule 'c 10:229 rw'"),
    Case("limits", f"{LIMITS} --sysctl kernel.msgmax=9000 --oom-score-adj 100"),
    Case("host-namespaces", "--pid host --ipc host --uts host --cgroupns private"),
    Case("no-network", "--network none --ipc none"),
    Case("host-proc", "--pid host -v /proc:/proc"),
    Case("file-in-proc", "-v {work}/plain/file:/proc/meminfo:ro"),
    Case("directory-on-proc", "-v {work}/plain:/proc"),
    Case("tmpfs-in-proc", "--tmpfs /proc/sys"),
    Case("volume-on-dev", image=volume_at("/dev")),
    Case("volume-on-proc", image=volume_at("/proc")),
    Case("volume-on-sys", image=volume_at("/sys")),
    Case("volume-linked-into-proc", image=volume_at("/x", "/proc/sys/kernel")),
    Case("volume-linked-to-proc", image=volume_at("/x", "../proc")),
    Case("volume-linked-to-dev", image=volume_at("/x", "/dev")),
    Case("hosts-linked-into-proc", image=Image(links={"etc/hosts": "/proc/sys/kernel/ostype"})),
    Case("linked-proc", image=Image(links={"proc": "/tmp"})),
    Case("linked-dev", image=Image(links={"dev": "/tmp"})),
    Case("workdir-in-descriptor", image=Image({"WorkingDir": "/proc/self/fd/3"})),
    Case("numeric-names", "-u 1000:2000", NUMERIC_NAMES),
    Case("uid-minus-one", "-u app", UID_MINUS_ONE),
    Case("task", kind="task"),
    Case(
        "task-options",
        f"-u user --group 77 --read-only --cap-drop NET_RAW --secret key {LIMITS} "
        "--mount type=bind,src={work}/strict,dst=/m/strict-ro,ro --mount type=tmpfs,dst=/m/a "
        "--mount dst=/m/b/volume",
        kind="task",
    ),
    Case("task-volume-on-dev", image=volume_at("/dev"), kind="task"),
    Case("task-volume-linked-into-proc", image=volume_at("/x", "/proc/sys/kernel"), kind="task"),
    Case("build", "RUN", kind="build"),
    Case("build-user", "USER user\nRUN", kind="build"),
    Case(
        "build-mounts",
        "RUN --mount=type=cache,target=/m/cache --mount=type=tmpfs,target=/m/a "
        "--mount=from=probe,source=/home,target=/m/image",
        kind="build",
    ),
]
