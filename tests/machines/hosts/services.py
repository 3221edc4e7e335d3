"""The web service that every scenario runs, and the checks that all its replicas are reachable."""

from harness.lab import NODES
from machines import Host, Lab, run, wait_until

MANAGER = NODES["node1"]
NAME = "web.internal"
PORT = 8080
# Each replica responds with the name of its node.
SERVER = "sh -c 'mkdir /www && hostname >/www/index.html && exec httpd -f -h /www'"
OPTIONS = f"--name web --hostname '{{{{.Node.Hostname}}}}' --network back -p {PORT}:80 --init"


def curl(*arguments: str) -> str:
    return run("curl", "--noproxy", "*", "-fsS", "--max-time", "30", *arguments)


def start_manager(lab: Lab) -> None:
    lab.shell.check("systemctl start shoal")
    lab.shoal(f"swarm init --advertise-addr {MANAGER} --dispatcher-heartbeat 30s")


def deploy(lab: Lab, image: str, network_options: str = "") -> None:
    lab.shoal(f"network create --driver overlay --attachable {network_options} back")
    options = f"{OPTIONS} --mode global --http {NAME} --limit-memory 64M --mount src=data,dst=/data"
    lab.shoal(f"service create {options} {image} {SERVER}")


def check_reachable(lab: Lab, host: Host) -> None:
    """Both nodes must lead to both replicas, which proves the overlay in each direction."""
    authority = lab.directory / "ca.pem"
    authority.write_text(lab.shoal("web ca"))

    for address in [host.address, MANAGER]:
        for node in [host.name, "node1"]:
            wait_for_response(node, f"http://{address}:{PORT}")

    options = ["--cacert", str(authority), "--resolve", f"{NAME}:443:{host.address}"]
    wait_for_response(host.name, f"https://{NAME}", *options)


def wait_for_response(node: str, url: str, *options: str) -> None:
    wait_until(f"{url} leads to {node}", lambda: curl(*options, url) == node)
