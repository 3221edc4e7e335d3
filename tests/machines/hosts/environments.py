"""The kinds of hosts that Shoal must work on. All of them start from the same disk."""

import re
from dataclasses import dataclass

from harness.lab import SWITCH
from machines import Host, Lab, wait_until


@dataclass(frozen=True)
class Environment:
    # A script that fails unless the host really is of this kind. It runs after all other checks.
    proof: str
    kernel_arguments: str = ""
    setup: str = ""
    # What the manual asks for before the host can be a manager.
    manager_setup: str = ""
    # Something that an administrator does later, which the services must survive.
    disturbance: str = "systemctl restart shoal"
    is_container: bool = False
    has_firewall: bool = False


ENVIRONMENTS = {
    "debian": Environment(proof="grep shoal-default /sys/kernel/security/apparmor/profiles"),
    "ipv6-sysctl": Environment(
        setup="sysctl net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1",
        proof='test -z "$(ip -6 address show dev eth0)"',
    ),
    "ipv6-boot": Environment(
        kernel_arguments="ipv6.disable=1",
        proof="test ! -e /proc/net/if_inet6",
    ),
    "no-memory-controller": Environment(
        kernel_arguments="cgroup_disable=memory",
        proof="shoal doctor | grep cgroup_enable=memory",
    ),
    "no-overlayfs": Environment(
        setup="""
            mkdir -p /var/lib/shoal /srv/lower /srv/upper /srv/work
            mount -t overlay -o lowerdir=/srv/lower,upperdir=/srv/upper,workdir=/srv/work \\
                overlay /var/lib/shoal
        """,
        proof="shoal info | grep -w vfs",
    ),
    "lxc": Environment(is_container=True, proof="grep -w 100000 /proc/self/uid_map"),
    "ufw": Environment(
        setup="ufw allow 22/tcp && ufw --force enable",
        manager_setup="ufw allow 2377/tcp",
        disturbance="ufw reload",
        proof="ufw status | grep -w active",
        has_firewall=True,
    ),
    "firewalld": Environment(
        setup="systemctl enable --now firewalld",
        manager_setup="firewall-cmd --add-port 2377/tcp",
        disturbance="firewall-cmd --reload",
        proof="firewall-cmd --state",
        has_firewall=True,
    ),
    "selinux": Environment(
        kernel_arguments="security=selinux",
        setup="restorecon -R /etc /root && setenforce 1",
        proof="getenforce | grep Enforcing",
    ),
}

# Proxmox's defaults: unprivileged, with nesting.
LXC_CONFIG = """
lxc.include = /usr/share/lxc/config/common.conf
lxc.include = /usr/share/lxc/config/userns.conf
lxc.idmap = u 0 100000 65536
lxc.idmap = g 0 100000 65536
lxc.include = /usr/share/lxc/config/nesting.conf
lxc.apparmor.profile = generated
lxc.apparmor.allow_nesting = 1
lxc.rootfs.path = dir:/mnt
lxc.rootfs.options = idmap=container
lxc.uts.name = {host.name}
lxc.net.0.type = macvlan
lxc.net.0.link = eth0
lxc.net.0.name = eth0
lxc.net.0.flags = up
lxc.net.0.ipv4.address = {host.address}/24
lxc.net.0.ipv4.gateway = {gateway}
"""


def start(lab: Lab, environment: Environment) -> Host:
    host = lab.boot(environment.kernel_arguments)
    host.configure()
    host.run(environment.setup)
    if not environment.is_container:
        return host

    container = lab.add_host()
    host.run(f"""
        mount /dev/vdb /mnt
        systemctl --quiet --root /mnt mask systemd-networkd systemd-networkd-wait-online
        echo root:100000:65536 | tee /etc/subuid >/etc/subgid
        mkdir /var/lib/lxc/node
        echo '{LXC_CONFIG.format(host=container, gateway=SWITCH)}' >/var/lib/lxc/node/config
        lxc-start --name node --logfile /tmp/lxc.log || {{ cat /tmp/lxc.log; exit 1; }}
    """)
    container.configure()
    return container


def open_proxy_ports(lab: Lab, host: Host, environment: Environment) -> None:
    """Follows the advice of `shoal status` on a host whose firewall blocks a served name."""
    if not environment.has_firewall:
        return

    def advice() -> list[str]:
        # The exit status is 1 while there are problems.
        status = lab.shoal("status || test $? = 1")
        return re.findall(r"blocks the HTTP proxy on 80/tcp and 443/tcp: run `([^`]+)`", status)

    command = wait_until("the blocked proxy is reported", advice)[0]
    assert command in host.run("shoal doctor")

    host.run(command)
    wait_until("the report is gone", lambda: not advice())
