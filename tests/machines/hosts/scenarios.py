"""Runs one scenario inside the namespaces that `run` has created."""

import socket
import sys
from functools import partial

import arm64
import environments
import maintenance
import services
from environments import ENVIRONMENTS, Environment
from harness.lab import SWITCH
from machines import Host, Lab, wait_until

# The last layer replaces a directory, which hides the files of the layer below.
DOCKERFILE = """
FROM busybox
RUN mkdir /app && touch /app/old /gone
RUN rm -r /app /gone && mkdir /app && touch /app/new
"""


def check_containers(host: Host, network: str) -> None:
    """Checks outbound access from a new bridge, and names on the overlay."""
    host.run(f"""
        shoal network create {network}
        shoal run --rm --network {network} busybox wget -qO- http://{SWITCH}:5000/v2/
        shoal run --rm --network back busybox wget -qO- http://web
    """)


def check_layers(host: Host) -> None:
    host.run(f"""
        mkdir /tmp/app
        echo '{DOCKERFILE}' >/tmp/app/Dockerfile
        shoal build --tag app /tmp/app
    """)
    assert host.run("shoal run --rm app sh -c 'test ! -e /gone && ls /app'") == "new"


def check_manager(lab: Lab, host: Host, environment: Environment) -> None:
    """The leader must reach the new manager, and accept a write that it forwards."""
    host.run(environment.manager_setup)
    lab.shoal(f"node promote {host.name}")
    state = f"node inspect --format '{{{{.ManagerStatus.Reachability}}}}' {host.name}"
    wait_until("it is a manager", lambda: host.run(f"shoal {state}") == "reachable")

    host.run("echo hello | shoal config create greeting -")
    assert "greeting" in lab.shoal("config ls")


def other_ports_are_closed(host: Host) -> bool:
    host.run("shoal run --detach --network host busybox httpd -f -p 9999")
    wait_until("the server listens", lambda: host.run("ss -Hltn sport 9999"))
    try:
        socket.create_connection((host.address, 9999), timeout=10).close()
    except OSError:
        return True
    return False


def check_environment(environment: Environment, lab: Lab) -> None:
    services.start_manager(lab)
    host = environments.start(lab, environment)
    lab.shoal(f"node add root@{host.address}")

    services.deploy(lab, "busybox")
    environments.open_proxy_ports(lab, host, environment)
    services.check_reachable(lab, host)
    check_containers(host, "first")
    check_layers(host)

    host.run(environment.disturbance)
    services.check_reachable(lab, host)
    check_containers(host, "second")

    check_manager(lab, host, environment)

    assert other_ports_are_closed(host) == environment.has_firewall
    host.run(environment.proof)
    wait_until("the doctor finds no error", lambda: host.run("shoal doctor"))


SCENARIOS = {
    **{name: partial(check_environment, it) for name, it in ENVIRONMENTS.items()},
    "maintenance": maintenance.check,
    "arm64": arm64.check,
}


def main() -> None:
    lab = Lab()
    try:
        SCENARIOS[sys.argv[1]](lab)
    except BaseException:
        for host in lab.hosts:
            host.save_journal()
        raise


if __name__ == "__main__":
    main()
