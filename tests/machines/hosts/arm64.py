"""An arm64 guest with 16K pages joins an x86-64 cluster, and serves over an encrypted overlay."""

import shutil
from pathlib import Path

import services
from machines import SYSTEMS, Host, Lab, run, wait_until

HERE = Path(__file__).resolve().parent
SYSTEM = SYSTEMS / "arm64/root"
MODULES = """
    virtio_pci virtio_net virtio_rng overlay veth bridge vxlan wireguard tun nf_tables nft_chain_nat
    nft_masq nft_nat nft_ct nft_fib_inet nft_numgen nft_reject_inet nfnetlink_cttimeout
    nf_conntrack_netlink tcp_diag
"""
DOCKERFILE = """
FROM scratch
ARG TARGETARCH
COPY $TARGETARCH /bin
"""


def build_initramfs(lab: Lab, version: str) -> Path:
    top = lab.directory / "initramfs"
    root = top / "payload"
    for name in ["bin", "dev", "proc", "sys", "run", "tmp", "etc", "var/lib", "modules"]:
        (root / name).mkdir(parents=True)
    for name in ["bin", "newroot"]:
        (top / name).mkdir()

    for directory, init in [(top, HERE.parent / "guest/first-init"), (root, HERE / "arm64-init")]:
        shutil.copy(SYSTEM / "usr/bin/busybox", directory / "bin")
        shutil.copy(init, directory / "init")
    shutil.copy(lab.programs / "shoal-arm64", root / "bin/shoal")

    steps = run("modprobe", "-d", SYSTEM, "-S", version, "--show-depends", "-a", *MODULES.split())
    paths = [line.split()[1] for line in steps.splitlines() if line.startswith("insmod")]
    for position, path in enumerate(dict.fromkeys(paths)):
        run("sh", "-c", 'xzcat -f "$0" >"$1"', path, root / f"modules/{position:03}.ko")

    run("sh", "-c", 'cd "$0" && find . | cpio --quiet -o -H newc >"$0.cpio"', top)
    return top.with_suffix(".cpio")


def build_image(lab: Lab) -> str:
    context = lab.directory / "context"
    for name, busybox in [("amd64", "/bin/busybox"), ("arm64", SYSTEM / "usr/bin/busybox")]:
        (context / name).mkdir(parents=True)
        shutil.copy(busybox, context / name)
        for applet in ["sh", "mkdir", "hostname", "httpd", "uname", "grep"]:
            (context / name / applet).symlink_to("busybox")
    (context / "Dockerfile").write_text(DOCKERFILE)

    lab.shoal(f"build --platform linux/amd64,linux/arm64 --tag web:1 {context}")
    return "web:1"


def check(lab: Lab) -> None:
    services.start_manager(lab)
    token = lab.shoal("swarm join-token -q worker")
    version = next((SYSTEM / "usr/lib/modules").iterdir()).name

    host = Host(lab.directory, 1)
    settings = f"NAME={host.name} ADDRESS={host.address} MANAGER={services.MANAGER} TOKEN={token}"
    # The Raspberry Pi 5 has this CPU, and uses 16K pages by default.
    options = ["-machine", "virt", "-cpu", "cortex-a76", "-initrd", build_initramfs(lab, version)]
    options += ["-kernel", SYSTEM / f"boot/vmlinuz-{version}"]
    lab.emulate(host, "aarch64", f"console=ttyAMA0 {settings}", options)

    state = f"node inspect --format '{{{{.Status.State}}}}' {host.name}"
    wait_until("the guest has joined", lambda: lab.shoal(state) == "ready")
    services.deploy(lab, build_image(lab), "--opt encrypted")
    services.check_reachable(lab, host)

    task = lab.shoal(f"service ps -q --filter node={host.name} --filter desired-state=running web")
    assert lab.shoal(f"exec {task} uname -m") == "aarch64"
    assert lab.shoal(f"exec {task} grep -m1 KernelPageSize /proc/self/smaps").split()[1] == "16"
