"""Reports the state of a host that decides what a playbook may do. Changes nothing."""

import errno
import os
import pwd
import re
import socket
import time
from typing import Optional

from ..module_utils import atomic, stores
from ..module_utils.host import (
    CONFIG,
    HEADER,
    SERVER_UNIT,
    Cluster,
    Host,
    Json,
    is_running,
    members_at,
    run_module,
)
from ..module_utils.keys import fingerprint
from ..module_utils.programs import server_identity

OPTIONS: Json = {
    "key_paths": {"type": "dict", "required": True, "no_log": False},
    # Only for servers: bfs_path, listen, addresses, log and devices.
    "server": {"type": "dict"},
}
# `bbd format` calls a device blank if it starts with this many zero bytes.
BLANK_BYTES = 1 << 20
STATUS_TIMEOUT_SECONDS = 5


def head(path: str) -> Optional[bytes]:
    try:
        with open(path, "rb") as file:
            return file.read(BLANK_BYTES)
    except FileNotFoundError:
        return None


def has_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def is_local(address: str) -> bool:
    """Whether an interface has the address. Binding to port 0 sends nothing."""
    try:
        family, kind, _, _, target = socket.getaddrinfo(address, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(target)
    except socket.gaierror:
        return False
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


def setting(config: str, table: str, key: str) -> Optional[str]:
    """Returns a value of bb.conf in lower case, or None if it is not written."""
    pattern = rf"""(?mi)^\s*\[{table}\].*\n(?:(?!\s*\[).*\n)*?\s*{key}\s*=\s*["']?([\w/.]+)"""
    found = re.search(pattern, config)
    return found[1].lower() if found else None


def survey_server(host: Host, server: Json, config: str) -> Json:
    unit = host.unit(SERVER_UNIT)
    identity = server_identity(host)
    is_configured = re.search(r"(?m)^\s*\[node\]", config) is not None
    # The default is munge only for a new program, and in a cluster that has a key.
    method = setting(config, "auth", "method") or ("munge" if identity["public_key"] else "none")
    names = [] if is_configured else [server["log"], *server["devices"]]
    # systemd remembers a deleted unit file until its next reload.
    unit_path = unit.get("FragmentPath", "")
    result = {
        "running": is_running(unit),
        "unit_path": unit_path if os.path.exists(unit_path) else "",
        "auth": method if is_configured else None,
        "encryption": setting(config, "auth", "encryption"),
        "identity": identity,
        # Whether the running server has proved that it has the pinned key.
        "matches_pin": False,
        "has_bfs": os.path.isdir(server["bfs_path"]),
        "has_marker": os.path.exists(os.path.join(server["bfs_path"], ".burstbay", "marker")),
        "missing_addresses": [address for address in server["addresses"] if not is_local(address)],
        # On a configured server, only bbd can tell data from what an interrupted format left.
        "not_blank": [n for n in names if n.startswith("/") and any(head(n) or b"")],
        "new_devices": [],
        "unlisted_devices": [],
    }
    if unit["ActiveState"] == "active":
        status = Cluster(host, [server["listen"]], STATUS_TIMEOUT_SECONDS).status()
        result["matches_pin"] = bool(identity["pinned_key"] and status["nodes"])
        for node in members_at(status, server["listen"])[-1:]:
            if node["reachable"]:
                result["new_devices"], old = stores.compare(server["devices"], node["devices"])
                result["unlisted_devices"] = [d.get("name") for d in old if not d["given_up"]]
    return result


def survey(host: Host) -> Json:
    keys = {name: head(path) for name, path in host.params["key_paths"].items()}
    server = host.params["server"]
    config = atomic.read(CONFIG) or ""
    origin = "managed" if config.startswith(HEADER) else "manual"
    return {
        "changed": False,
        "config": origin if config else "absent",
        "fingerprints": {n: None if key is None else fingerprint(key) for n, key in keys.items()},
        "has_munge_user": has_user("munge"),
        "has_ime_conf": os.path.exists("/etc/ddn/ime/ime.conf"),
        "server": survey_server(host, server, config) if server else None,
        # The clock is read last, so that the controller can compare it with its own.
        "time": time.time(),
    }


if __name__ == "__main__":
    run_module(OPTIONS, survey)
