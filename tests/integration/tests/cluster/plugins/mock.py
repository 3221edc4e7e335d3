"""A strict volume, log, network and IPAM plugin. It rejects anything that is done twice.

Usage: mock.py SOCKET VOLUME_DIR

Tests read its state with `Mock.State`, and make it misbehave with `Mock.Configure`.
"""

import ctypes
import ipaddress
import json
import os
import shutil
import signal
import socketserver
import struct
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler

SOCKET, VOLUME_DIR = sys.argv[1:3]
# As a managed plugin, it mounts its volumes for real, so that they have to propagate to the host.
IS_MANAGED = "MANAGED" in os.environ
MS_BIND = 4096
QUERIES = ("Activate", "Get", "List", "Capabilities", "GetCapabilities", "GetDefaultAddressSpaces")

libc = ctypes.CDLL(None)
lock = threading.Lock()
settings = {}
calls = []
requests = {}
violations = []
lines = {}
KINDS = ("volumes", "mounts", "streams", "pools", "addresses", "networks", "endpoints", "joins")
held = {kind: set() for kind in KINDS}


class RejectedError(Exception):
    pass


def take(kind, key):
    if key in held[kind]:
        raise RejectedError(f"{key} is already in {kind}")
    held[kind].add(key)


def require(kind, key):
    if key not in held[kind]:
        raise RejectedError(f"{key} is not in {kind}")


def give_back(kind, key):
    require(kind, key)
    held[kind].remove(key)


def require_none(kind, prefix):
    if any(key.startswith(prefix + " ") for key in held[kind]):
        raise RejectedError(f"{prefix} still has {kind}")


def ip(*words):
    return subprocess.run(["ip", *words], capture_output=True, check=False).returncode == 0


def volume_call(verb, request):
    name = request.get("Name", "")
    data = os.path.join(VOLUME_DIR, "data", name)
    point = os.path.join(VOLUME_DIR, "mounted", name) if IS_MANAGED else data
    if verb == "Capabilities":
        return {"Capabilities": {"Scope": "global"}}
    if verb == "List":
        return {"Volumes": [{"Name": name} for name in held["volumes"]]}
    if verb == "Create":
        take("volumes", name)
        os.makedirs(data, exist_ok=True)
        return {}
    require("volumes", name)
    if verb == "Mount":
        take("mounts", f"{name} {request['ID']}")
        if IS_MANAGED:
            os.makedirs(point, exist_ok=True)
            assert libc.mount(data.encode(), point.encode(), None, MS_BIND, None) == 0
        return {"Mountpoint": point}
    if verb == "Unmount":
        give_back("mounts", f"{name} {request['ID']}")
        if IS_MANAGED:
            assert libc.umount(point.encode()) == 0
    elif verb == "Remove":
        require_none("mounts", name)
        give_back("volumes", name)
        shutil.rmtree(data)
    return {"Volume": {"Name": name, "Status": {"flavour": "mock"}}}


def read_varint(data, at):
    value = shift = 0
    while True:
        value |= (data[at] & 0x7F) << shift
        shift += 7
        at += 1
        if data[at - 1] < 0x80:
            return value, at


def line_of(entry):
    at = 0
    while at < len(entry):
        tag, at = read_varint(entry, at)
        value, at = read_varint(entry, at)
        if tag >> 3 == 3:
            return entry[at : at + value].decode()
        at += value if tag & 7 == 2 else 0
    return ""


def read_log(fifo, received):
    with fifo:
        while True:
            while settings.get("pause_logs"):
                time.sleep(0.05)
            length = fifo.read(4)
            if len(length) < 4:
                return
            received.append(line_of(fifo.read(struct.unpack(">I", length)[0])))


def log_call(verb, request):
    if verb == "StopLogging":
        give_back("streams", request["File"])
    elif verb == "StartLogging":
        if "bad" in request["Info"]["Config"]:
            raise RejectedError("unknown option bad")
        take("streams", request["File"])
        descriptor = os.open(request["File"], os.O_RDONLY | os.O_NONBLOCK)
        os.set_blocking(descriptor, True)
        received = lines.setdefault(request["Info"]["ContainerName"], [])
        threading.Thread(target=read_log, args=(os.fdopen(descriptor, "rb"), received)).start()
    return {}


def ipam_call(verb, request):
    pool = request.get("PoolID")
    if verb == "GetDefaultAddressSpaces":
        return {"LocalDefaultAddressSpace": "here"}
    if verb == "RequestPool":
        free = (f"10.77.{number}.0/24" for number in range(256))
        pool = request["Pool"] or next(net for net in free if net not in held["pools"])
        take("pools", pool)
        return {"PoolID": pool, "Pool": pool}
    if verb == "RequestAddress":
        require("pools", pool)
        # It counts down, unlike Shoal's own allocator.
        hosts = reversed(list(ipaddress.ip_network(pool).hosts()))
        free = (host for host in hosts if f"{pool} {host}" not in held["addresses"])
        address = request["Address"] or next(free)
        take("addresses", f"{pool} {address}")
        return {"Address": f"{address}/24"}
    if verb == "ReleaseAddress":
        give_back("addresses", f"{pool} {request['Address']}")
    elif verb == "ReleasePool":
        require_none("addresses", pool)
        give_back("pools", pool)
    return {}


gateways = {}


def network_call(verb, request):
    network = request.get("NetworkID", "")
    bridge = "mb" + network[-8:]
    endpoint = f"{network} {request.get('EndpointID')}"
    near, far = (prefix + request.get("EndpointID", "")[:10] for prefix in ("mn", "mf"))
    if verb == "GetCapabilities":
        return {"Scope": "local"}
    if verb == "CreateNetwork":
        take("networks", network)
        gateways[network] = request["IPv4Data"][0].get("Gateway") or "10.88.0.1/24"
        assert ip("link", "add", bridge, "up", "type", "bridge")
        assert ip("address", "add", gateways[network], "dev", bridge)
    elif verb == "DeleteNetwork":
        require_none("endpoints", network)
        give_back("networks", network)
        assert ip("link", "delete", bridge)
    elif verb == "CreateEndpoint":
        require("networks", network)
        take("endpoints", endpoint)
        assert ip("link", "add", near, "master", bridge, "up", "type", "veth", "peer", far)
        if not request["Interface"]["Address"]:
            return {"Interface": {"Address": "10.88.0.50/24", "MacAddress": "02:00:00:00:00:50"}}
    elif verb == "DeleteEndpoint":
        if endpoint in held["joins"]:
            raise RejectedError("it has not left")
        give_back("endpoints", endpoint)
        ip("link", "delete", near)
    elif verb == "Join":
        require("endpoints", endpoint)
        take("joins", endpoint)
        gateway = gateways[network].split("/")[0]
        route = {"Destination": "192.0.2.0/24", "RouteType": 0, "NextHop": gateway}
        interface = {"SrcName": far, "DstPrefix": "eth"}
        return {"InterfaceName": interface, "Gateway": gateway, "StaticRoutes": [route]}
    elif verb == "Leave":
        give_back("joins", endpoint)
        if not ip("link", "show", far):
            violations.append(f"{far} was not back on the host at Leave")
    return {}


HANDLERS = {
    "VolumeDriver": volume_call,
    "LogDriver": log_call,
    "IpamDriver": ipam_call,
    "NetworkDriver": network_call,
    "Plugin": lambda _verb, _request: {"Implements": list(HANDLERS)},
}


def kill_daemon(moment):
    """Counts the calls that change something, and kills the daemon at the chosen one."""
    kill = settings.get("kill")
    if not kill or kill["moment"] != moment:
        return False
    kill["after_calls"] -= 1
    if kill["after_calls"] >= 0:
        return False
    os.kill(settings.pop("kill")["pid"], signal.SIGKILL)
    settings["killed_at"] = calls[-1]
    return True


def respond(method, request):
    kind, verb = method.split(".")
    if method == "Mock.Configure":
        settings.update(request)
        return {}
    while method in settings.get("hang", []):
        settings["hanging"] = True
        time.sleep(0.05)
    with lock:
        if method == "Mock.State":
            state = {"calls": calls, "requests": requests, "violations": violations, "lines": lines}
            state["held"] = {kind: sorted(keys) for kind, keys in held.items()}
            return {**settings, **state}
        is_change = verb not in QUERIES
        if is_change:
            calls.append(verb)
            requests[verb] = request
            if kill_daemon("before"):
                return {"Err": "the request never arrived"}
        try:
            response = HANDLERS[kind](verb, request or {})
        except RejectedError as error:
            response = {"Error" if kind == "IpamDriver" else "Err": str(error)}
        if is_change:
            kill_daemon("after")
        return {**response, **settings.get("override", {}).get(method, {})}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        body = json.dumps(respond(self.path[1:], request)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


print(f"starting with DEBUG={os.environ.get('DEBUG')} {sys.argv[3:]}", flush=True)
if os.environ.get("DEBUG") == "crash":
    sys.exit("the configuration is broken")
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if os.path.isdir(os.path.join(VOLUME_DIR, "data")):
    held["volumes"].update(os.listdir(os.path.join(VOLUME_DIR, "data")))
if os.path.exists(SOCKET):
    os.remove(SOCKET)
socketserver.ThreadingUnixStreamServer(SOCKET, Handler).serve_forever()
