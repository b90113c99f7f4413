"""Starts, restarts or stops the server of this host, and waits for the result.

| state | effect |
|---|---|
| started | starts the server without waiting, because it may need other servers for a quorum |
| serving | waits until the node is active and the cluster serves all partitions |
| joined | also waits until the node has its share of the metadata |
| current | restarts a server that runs an old program or old settings, at full redundancy |
| reloaded | makes a running server read its log level again |
| stopped | stops the server |
"""

import os
from typing import Dict, Optional

from ..module_utils import atomic
from ..module_utils.host import (
    NODE_OPTIONS,
    SERVER_UNIT,
    SETTINGS_VARIABLE,
    Host,
    HostError,
    Json,
    cluster_of,
    is_running,
    members_at,
    run_module,
)

# A server that has exited this often during a wait is not going to start.
RESTARTS_MAX = 3


def is_outdated(unit: Dict[str, str], digest: Optional[str]) -> bool:
    """Asks the process itself, so that a restart is not forgotten if a run is interrupted."""
    process = f"/proc/{unit['MainPID']}"
    try:
        if os.readlink(f"{process}/exe").endswith("bbd (deleted)"):
            return True
        environment = atomic.read(f"{process}/environ")
    except (FileNotFoundError, ProcessLookupError):
        return False
    # Until systemd has executed a starting server, the process has systemd's environment.
    if digest is None or environment is None or unit["ActiveState"] != "active":
        return False
    return f"{SETTINGS_VARIABLE}={digest}" not in environment.split("\0")


def started(host: Host) -> Json:
    unit = host.unit(SERVER_UNIT)
    enabled = host.enable(SERVER_UNIT, unit)
    if is_running(unit):
        outdated = is_outdated(unit, host.params["digest"])
        return {
            "changed": enabled,
            "was_serving": unit["ActiveState"] == "active",
            "outdated": outdated,
        }
    if not host.check_mode:
        # NeedDaemonReload does not report a new drop-in directory.
        host.run("systemctl", "daemon-reload")
        host.attempt("systemctl", "reset-failed", SERVER_UNIT)
        host.run("systemctl", "start", "--no-block", SERVER_UNIT)
    return {"changed": True, "was_serving": False, "outdated": False}


def serving(host: Host) -> Json:
    if host.check_mode:
        return {"changed": False}
    restarts = int(host.unit(SERVER_UNIT).get("NRestarts", 0))

    def serves(status: Json) -> bool:
        unit = host.unit(SERVER_UNIT)
        has_given_up = not is_running(unit) and not unit.get("Job")
        if has_given_up or int(unit.get("NRestarts", 0)) >= restarts + RESTARTS_MAX:
            raise HostError(f"bbd does not start:\n{host.journal(SERVER_UNIT)}")
        own = members_at(status, host.params["node"]["listen"])[-1:]
        is_active = unit["ActiveState"] == "active" and [n["state"] for n in own] == ["active"]
        return is_active and status["partitions"]["down"] == 0

    status = cluster_of(host).wait("this server to serve", serves)
    return {"changed": False, "health": status["health"], "problems": status["problems"]}


def joined(host: Host) -> Json:
    result = serving(host)
    if not host.check_mode:
        cluster_of(host).bbadm("cluster", "join", host.params["node"]["listen"])
    return result


def is_redundant(status: Json) -> bool:
    """A cluster of one node has no redundancy to wait for."""
    states = [node["state"] for node in status["nodes"] if node["state"] != "left"]
    if states == ["active"]:
        return True
    if status["health"] != "healthy":
        return False
    voters_with_a_spare = 3
    return len(states) < voters_with_a_spare or bool(status["raft"]["spare_voters"])


def current(host: Host) -> Json:
    result = started(host)
    changed = result["changed"] or result["outdated"]
    if host.check_mode:
        return {"changed": changed}
    cluster = cluster_of(host)
    if result["outdated"]:
        cluster.wait("full redundancy before the restart", is_redundant)
        host.run("systemctl", "stop", SERVER_UNIT)
        started(host)
    if changed or not result["was_serving"]:
        serving(host)
        # Another server may still be stopped after an interruption, and is started next.
        if result["outdated"]:
            joined(host)
            cluster.wait("full redundancy after the restart", is_redundant)
    return {"changed": changed}


def reloaded(host: Host) -> Json:
    unit = host.unit(SERVER_UNIT)
    changed = unit["ActiveState"] == "active"
    if changed and not host.check_mode:
        host.run("systemctl", "reload", SERVER_UNIT)
    return {"changed": changed}


def stopped(host: Host) -> Json:
    changed = is_running(host.unit(SERVER_UNIT))
    if changed and not host.check_mode:
        host.run("systemctl", "stop", SERVER_UNIT)
    return {"changed": changed}


STATES = {
    action.__name__: action for action in (started, serving, joined, current, reloaded, stopped)
}
OPTIONS: Json = {
    **NODE_OPTIONS,
    # The digest of the settings that the server is to run with. Without it, they do not count.
    "digest": {"type": "str"},
    "state": {"type": "str", "required": True, "choices": list(STATES)},
}

if __name__ == "__main__":
    run_module(OPTIONS, lambda host: STATES[host.params["state"]](host))
