"""Ejects the nodes that this host's server replaces, and waits for the rebuild."""

from typing import List

from ..module_utils.host import (
    NODE_OPTIONS,
    Host,
    HostError,
    Json,
    cluster_of,
    members_at,
    run_module,
)

OPTIONS: Json = {**NODE_OPTIONS, "old_address": {"type": "str", "required": True}}


def predecessors(status: Json, listen: str, old_address: str) -> List[Json]:
    """Returns the nodes at `old_address`, including ejected ones, apart from this host's own."""
    own = members_at(status, listen)[-1:]
    if not own:
        raise HostError(f"the cluster has no node at {listen}: {'; '.join(status['problems'])}")
    old = [node for node in status["nodes"] if node["address"] == old_address and node not in own]
    if not old:
        raise HostError(
            f"no node was replaced: the cluster has no other node at {old_address}. If this host "
            "still has its commit log, it has rejoined as the same node. If the old node had "
            "another address, set burstbay_old_address."
        )
    if old_address != listen and any(node["reachable"] for node in old):
        raise HostError(f"the server at {old_address} is still running; stop it first")
    return old


def eject(host: Host) -> Json:
    cluster = cluster_of(host)
    old = predecessors(cluster.status(), host.params["node"]["listen"], host.params["old_address"])
    members = [node["node"] for node in old if node["state"] != "left"]
    if not host.check_mode:
        # For a node that is ejected already, the command resumes the wait.
        for number in members or [old[-1]["node"]]:
            cluster.bbadm("cluster", "eject", "--yes", "--wait", str(number))
    return {"changed": bool(members), "ejected": members}


if __name__ == "__main__":
    run_module(OPTIONS, eject)
