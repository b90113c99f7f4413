"""The cluster's contents and state (step 5), the idle load (6), and a server's crash (10)."""

import os
import time
from typing import List, Optional

from ..host import SERVER_UNIT, Cluster, Host, Json, members_at
from ..stores import name_of
from .machine import attribute
from .results import Results, SkipError, require

IDLE_PERCENT_MAX = 2
PLAUSIBLE_CELSIUS = range(5, 80)


def cluster_at(host: Host, node: Json) -> Cluster:
    return Cluster(host, node["servers"], node["timeout"])


def obstacle(status: Json) -> Optional[str]:
    """Returns why the cluster is not known to be empty. Only primaries that reply count bytes."""
    members = [node for node in status["nodes"] if node["state"] != "left"]
    if status["health"] != "healthy" or not all(node["reachable"] for node in members):
        return f"the cluster is not healthy, and may hold data: {'; '.join(status['problems'])}"
    held = sum(status["bytes"][kind] for kind in ("dirty", "pending", "clean"))
    if held or status["unpublished_names"] or status["stranded"]["files"]:
        return f"the cluster holds data ({held} bytes); sync and purge it first"
    return None


def require_empty(host: Host, _results: Results, node: Json) -> None:
    problem = obstacle(cluster_at(host, node).status())
    require(problem is None, f"Nothing was changed, because {problem}")


def judge_device(store: Json, provider: Optional[str], health: Optional[Json]) -> str:
    user_space = [store["driver"]] if store.get("driver") else ["spdk", "vfio"]
    expected = ["io_uring"] if store.get("path") else user_space
    require(provider in expected, f"the provider is {provider}, not {' or '.join(expected)}")
    celsius = (health or {}).get("temperature_celsius")
    if celsius is None and not store.get("pci"):
        return f"{provider}, no temperature"
    require(celsius in PLAUSIBLE_CELSIUS, f"the temperature is not plausible: {celsius}")
    return f"{provider}, {celsius} C"


def state(host: Host, results: Results, node: Json, log: Json, data: List[Json]) -> None:
    with results.check(5, "status") as row:
        status = cluster_at(host, node).wait(
            "a healthy cluster", lambda now: now["health"] == "healthy"
        )
        members = members_at(status, node["listen"])
        require(members and members[-1]["reachable"], "the server is not in the status")
        own = members[-1]
        reported = {device.get("name"): device for device in own["devices"]}
        reported[name_of(log)] = {"provider": own["log_provider"], "health": own["log_health"]}
        for store in (log, *data):
            with results.check(5, name_of(store)) as line:
                device = reported.get(name_of(store), {})
                line["detail"] = judge_device(store, device.get("provider"), device.get("health"))
        row["detail"] = "; ".join(warning["message"] for warning in status["warnings"])
        require(all(w["kind"] != "rail_down" for w in status["warnings"]), row["detail"])


def cpu_seconds(pid: str) -> float:
    fields = attribute(f"/proc/{pid}/stat").rpartition(")")[2].split()
    require(fields, "bbd has exited")
    user, system = fields[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def idle(host: Host, results: Results, run: Json) -> None:
    seconds = run["idle_seconds"]
    with results.check(6, "bbd") as row:
        pid = host.unit(SERVER_UNIT)["MainPID"]
        before = cpu_seconds(pid)
        time.sleep(seconds)
        percent = 100 * (cpu_seconds(pid) - before) / seconds
        row["detail"] = f"{percent:.1f} % of a core"
        require(percent < IDLE_PERCENT_MAX, row["detail"])


def crash(host: Host, results: Results, run: Json, node: Json, clients: List[str]) -> None:
    """Kills the server when each client has created its marker in the backing file system."""
    markers = [f"{run['backing']}/{client}.ready" for client in clients]
    with results.check(10, "bbd") as row:
        if not clients:
            raise SkipError("no client could write")
        cluster = cluster_at(host, node)
        status = cluster.wait(
            "the clients' copies on a healthy cluster",
            lambda now: now["health"] == "healthy" and all(map(os.path.exists, markers)),
        )
        old = members_at(status, node["listen"])[-1]["incarnation"]

        def has_restarted(now: Json) -> bool:
            own = members_at(now, node["listen"])[-1:]
            return any(n["state"] == "active" and n["incarnation"] > old for n in own)

        start = time.monotonic()
        host.run("systemctl", "kill", "--kill-who=main", "--signal=KILL", SERVER_UNIT)
        cluster.wait("the restart", has_restarted)
        row["detail"] = f"active {time.monotonic() - start:.0f} s after SIGKILL"
