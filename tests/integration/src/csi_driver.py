"""A CSI driver that keeps its volumes on loop devices, and is strict about the specification.

The plugins of all hosts share /storage, which plays the storage system. Each call that breaks a
rule is rejected and listed under "violations" in state.json. Tests create these files there:

  fail-METHOD[-NODE]     The call does nothing, and returns the status code in the file.
  hold-METHOD-MOMENT     The call creates the file "held", and waits until this file is gone.
  crash-METHOD-MOMENT    The driver removes the file and exits.
  lost-NODE              Volumes may be detached from this node while it has them mounted.
  bare-NODE              This node stages nothing, and publishes the empty directory.
  secrets                The JSON object that each call with secrets must carry.

MOMENT is "before" or "after" the call's work.
"""

import concurrent.futures
import contextlib
import fcntl
import json
import os
import shutil
import stat
import subprocess
import time
from pathlib import Path

import csi_pb2 as csi
import grpc
from grpc import StatusCode

STORAGE = Path("/storage")
NODE = os.environ["NODE"]
LACKS = os.environ["LACKS"].split(",")
SIZE = 8 << 20
LOOP_CTL_GET_FREE = 0x4C82
Mode = csi.VolumeCapability.AccessMode


class Rejected(Exception):
    """Has a status code and a message."""


class Violation(Exception):
    """The caller has broken a rule of the specification."""


def require(condition, rule):
    if not condition:
        raise Violation(rule)


def run(*words):
    subprocess.run([str(word) for word in words], check=True, capture_output=True)


def is_mounted(path):
    return any(line.split()[4] == path for line in Path("/proc/self/mountinfo").open())


def is_bare():
    return (STORAGE / f"bare-{NODE}").exists()


def device_file(number):
    path = f"/dev/loop{number}"
    if not os.path.exists(path):
        os.mknod(path, stat.S_IFBLK | 0o600, os.makedev(7, number))
    return path


def attach_loop_device(image):
    if not os.path.exists("/dev/loop-control"):
        os.mknod("/dev/loop-control", stat.S_IFCHR | 0o600, os.makedev(10, 237))

    # Another test may take the free device first.
    for _ in range(20):
        with open("/dev/loop-control") as control:
            number = fcntl.ioctl(control, LOOP_CTL_GET_FREE)
        with contextlib.suppress(subprocess.CalledProcessError):
            run("losetup", device_file(number), image)
            return number
    raise Rejected(StatusCode.RESOURCE_EXHAUSTED, "no loop device is free")


def find_volume(state, request):
    require(request.volume_id, "the volume ID is required")
    if request.volume_id not in state["volumes"]:
        raise Rejected(StatusCode.NOT_FOUND, "no such volume")

    volume = state["volumes"][request.volume_id]
    if hasattr(request, "volume_context"):
        require(dict(request.volume_context) == {"name": volume["name"]}, "wrong volume context")
        require(str(request.volume_capability) == volume["capability"], "wrong capability")
    return volume


def attached_device(volume, request):
    if "PUBLISH_UNPUBLISH_VOLUME" in LACKS:
        if volume["device"] is None:
            volume["device"] = attach_loop_device(STORAGE / request.volume_id)
        return device_file(volume["device"])

    if NODE not in volume["attached"] and (STORAGE / f"lost-{NODE}").exists():
        raise Rejected(StatusCode.FAILED_PRECONDITION, "the volume was taken from this node")
    require(NODE in volume["attached"], "the volume is not attached to this node")
    require(dict(request.publish_context) == {"node": NODE}, "wrong publish context")
    return device_file(volume["device"])


def mount_device(device, capability, path):
    flags = ",".join(capability.mount.mount_flags) or "defaults"
    run("mount", "-t", capability.mount.fs_type or "ext4", "-o", flags, device, path)


def create_volume(state, request):
    require(0 < len(request.name.encode()) <= 128, "the name must have 1 to 128 bytes")
    require(len(request.volume_capabilities) == 1, "one capability is expected")
    capability = request.volume_capabilities[0]
    require(capability.WhichOneof("access_type"), "the access type is required")
    require(capability.access_mode.mode != Mode.UNKNOWN, "the access mode is required")
    if 0 < request.capacity_range.limit_bytes < SIZE:
        raise Rejected(StatusCode.OUT_OF_RANGE, "the smallest disk has 8 MiB")

    handle = f"{state['prefix']}-{request.name}"
    size = max(SIZE, request.capacity_range.required_bytes)
    if handle not in state["volumes"]:
        with open(STORAGE / handle, "wb") as image:
            image.truncate(size)
        if capability.HasField("mount"):
            run("mkfs.ext4", "-q", STORAGE / handle)
        state["volumes"][handle] = {
            "name": request.name,
            "capability": str(capability),
            "parameters": dict(request.parameters),
            "device": None,
            "attached": {},
            "staged": {},
            "published": {},
        }

    wanted = request.accessibility_requirements
    volume = csi.Volume(
        volume_id=handle,
        capacity_bytes=size,
        volume_context={"name": request.name},
        accessible_topology=[*wanted.preferred, *wanted.requisite][:1],
    )
    return {"volume": volume}


def delete_volume(state, request):
    require(request.volume_id, "the volume ID is required")
    if volume := state["volumes"].get(request.volume_id):
        require(not (volume["attached"] or volume["staged"] or volume["published"]), "in use")
        (STORAGE / request.volume_id).unlink()
        del state["volumes"][request.volume_id]


def attach_volume(state, request):
    volume = find_volume(state, request)
    require("PUBLISH_UNPUBLISH_VOLUME" not in LACKS, "the driver lacks this capability")
    require(request.node_id in state["nodes"], "NodeGetInfo never returned this ID")

    mode = request.volume_capability.access_mode.mode
    others = [writes for node, writes in volume["attached"].items() if node != request.node_id]
    if mode in (Mode.SINGLE_NODE_WRITER, Mode.SINGLE_NODE_READER_ONLY):
        require(not others, "the volume is attached to another node")
    if mode == Mode.MULTI_NODE_SINGLE_WRITER:
        require(request.readonly or not any(others), "another node has it for writing")

    if volume["device"] is None:
        volume["device"] = attach_loop_device(STORAGE / request.volume_id)
    writes = volume["attached"].setdefault(request.node_id, not request.readonly)
    require(writes != request.readonly, "it is attached with another value of readonly")
    return {"publish_context": {"node": request.node_id}}


def detach_volume(state, request):
    require("PUBLISH_UNPUBLISH_VOLUME" not in LACKS, "the driver lacks this capability")
    require(request.node_id, "this would detach the volume from all nodes")
    volume = find_volume(state, request)
    node = request.node_id
    is_forced = node in volume["staged"] or node in volume["published"]
    require(not is_forced or (STORAGE / f"lost-{node}").exists(), "it is still mounted")

    volume["attached"].pop(node, None)
    if volume["device"] is not None and not volume["attached"]:
        run("losetup", "-d", device_file(volume["device"]))
        volume["device"] = None
    if is_forced and not volume["attached"]:
        # The old mount keeps the old file, so its writes no longer reach the volume.
        shutil.copy(STORAGE / request.volume_id, STORAGE / "copy")
        (STORAGE / "copy").replace(STORAGE / request.volume_id)


def stage_volume(state, request):
    require("STAGE_UNSTAGE_VOLUME" not in LACKS, "the driver lacks this capability")
    volume = find_volume(state, request)
    device = attached_device(volume, request)
    path = request.staging_target_path
    require(os.path.isdir(path), "the caller must create the staging directory")
    require(volume["staged"].setdefault(NODE, path) == path, "it is staged at another path")

    if request.volume_capability.HasField("mount") and not (is_mounted(path) or is_bare()):
        mount_device(device, request.volume_capability, path)


def unstage_volume(state, request):
    require("STAGE_UNSTAGE_VOLUME" not in LACKS, "the driver lacks this capability")
    volume = find_volume(state, request)
    path = request.staging_target_path
    require(NODE not in volume["published"], "it is still published")
    require(volume["staged"].get(NODE, path) == path, "it is staged at another path")

    if is_mounted(path):
        run("umount", path)
    volume["staged"].pop(NODE, None)


def publish_volume(state, request):
    volume = find_volume(state, request)
    device = attached_device(volume, request)
    staging = request.staging_target_path
    path = request.target_path
    require(staging == volume["staged"].get(NODE, ""), "it is not staged at that path")
    require(staging or "STAGE_UNSTAGE_VOLUME" in LACKS, "it has to be staged first")
    require(os.path.isdir(os.path.dirname(path)), "the caller must create the target's parent")
    require(volume["published"].setdefault(NODE, path) == path, "it is published at another path")
    if is_mounted(path):
        return

    if request.volume_capability.HasField("block"):
        Path(path).touch()
        run("mount", "--bind", device, path)
    elif staging:
        require(is_mounted(staging) or is_bare(), "the staged mount is gone")
        Path(path).mkdir(exist_ok=True)
        run("mount", "--bind", "-o", "ro" if request.readonly else "rw", staging, path)
    else:
        Path(path).mkdir(exist_ok=True)
        mount_device(device, request.volume_capability, path)


def unpublish_volume(state, request):
    volume = find_volume(state, request)
    path = request.target_path
    require(volume["published"].get(NODE, path) == path, "it is published at another path")

    if is_mounted(path):
        run("umount", path)
    if os.path.exists(path):
        (os.rmdir if os.path.isdir(path) else os.unlink)(path)
    volume["published"].pop(NODE, None)


def node_info():
    with locked_state() as state:
        state["nodes"] = sorted({*state["nodes"], NODE})
    return {
        "node_id": NODE,
        "max_volumes_per_node": int(os.environ["VOLUMES_MAX"]),
        "accessible_topology": {"segments": {"zone": os.environ["ZONE"]}},
    }


def capabilities(kind, *names):
    return {"capabilities": [{kind: {"type": name}} for name in names if name not in LACKS]}


QUERIES = {
    "Probe": lambda: {"ready": {"value": True}},
    "GetPluginCapabilities": lambda: capabilities(
        "service", "CONTROLLER_SERVICE", "VOLUME_ACCESSIBILITY_CONSTRAINTS"
    ),
    "ControllerGetCapabilities": lambda: capabilities(
        "rpc", "CREATE_DELETE_VOLUME", "PUBLISH_UNPUBLISH_VOLUME", "PUBLISH_READONLY"
    ),
    "NodeGetCapabilities": lambda: capabilities("rpc", "STAGE_UNSTAGE_VOLUME"),
    "NodeGetInfo": node_info,
}
CHANGES = {
    "CreateVolume": create_volume,
    "DeleteVolume": delete_volume,
    "ControllerPublishVolume": attach_volume,
    "ControllerUnpublishVolume": detach_volume,
    "NodeStageVolume": stage_volume,
    "NodeUnstageVolume": unstage_volume,
    "NodePublishVolume": publish_volume,
    "NodeUnpublishVolume": unpublish_volume,
}


@contextlib.contextmanager
def locked_state():
    with open(STORAGE / "state.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        state = json.loads((STORAGE / "state.json").read_text())
        try:
            yield state
        finally:
            (STORAGE / "state.part").write_text(json.dumps(state))
            (STORAGE / "state.part").replace(STORAGE / "state.json")


@contextlib.contextmanager
def only_call_for(volume):
    with open(STORAGE / f"call-{volume}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Rejected(StatusCode.ABORTED, "another call is pending") from None
        yield


def interrupt(method, moment):
    with contextlib.suppress(FileNotFoundError):
        (STORAGE / f"crash-{method}-{moment}").unlink()
        os._exit(1)

    hold = STORAGE / f"hold-{method}-{moment}"
    if hold.exists():
        (STORAGE / "held").write_text(NODE)
    while hold.exists():
        time.sleep(0.02)


def check_request(request):
    size = request.ByteSize()
    request.DiscardUnknownFields()
    require(request.ByteSize() == size, "the request has unknown fields")

    wanted = STORAGE / "secrets"
    needs_secrets = hasattr(request, "secrets") and wanted.exists()
    if needs_secrets and dict(request.secrets) != json.loads(wanted.read_text()):
        raise Rejected(StatusCode.UNAUTHENTICATED, "wrong credentials")


def change(method, request):
    node = getattr(request, "node_id", NODE if method.startswith("Node") else "")
    for fault in (STORAGE / f"fail-{method}", STORAGE / f"fail-{method}-{node}"):
        with contextlib.suppress(FileNotFoundError):
            code = StatusCode[fault.read_text() or "INTERNAL"]
            if code == StatusCode.OK:
                return {}
            raise Rejected(code, "injected failure")

    with only_call_for(f"{getattr(request, 'volume_id', None) or request.name}-{node}"):
        interrupt(method, "before")
        with locked_state() as state:
            try:
                check_request(request)
                response = CHANGES[method](state, request)
            except Violation as violation:
                state["violations"].append(f"{method} {node}: {violation}")
                raise Rejected(StatusCode.FAILED_PRECONDITION, str(violation)) from None
            state["calls"].append(f"{method} {node}".strip())
        interrupt(method, "after")
    return response or {}


def handler(method):
    def handle(request, context):
        try:
            name = method.name
            fields = QUERIES[name]() if name in QUERIES else change(name, request)
            return getattr(csi, method.output_type.name)(**fields)
        except Rejected as rejected:
            context.abort(*rejected.args)
        except subprocess.CalledProcessError as error:
            context.abort(StatusCode.INTERNAL, error.stderr.decode())

    parse = getattr(csi, method.input_type.name).FromString
    return grpc.unary_unary_rpc_method_handler(handle, parse, lambda it: it.SerializeToString())


def main():
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(16))
    for service in csi.DESCRIPTOR.services_by_name.values():
        known = {it.name: handler(it) for it in service.methods if it.name in QUERIES | CHANGES}
        handlers = grpc.method_handlers_generic_handler(service.full_name, known)
        server.add_generic_rpc_handlers([handlers])

    server.add_insecure_port("unix:///run/docker/plugins/csi.sock")
    server.start()
    server.wait_for_termination()


main()
