"""Formats a node, which creates or joins a cluster. `bbd format` refuses devices that hold data."""

from ..module_utils import atomic
from ..module_utils.host import (
    CONFIG,
    NODE_OPTIONS,
    Host,
    HostError,
    Json,
    cluster_of,
    members_at,
    run_module,
)

OPTIONS: Json = {
    **NODE_OPTIONS,
    # A configuration without `join`. With it, the node creates the cluster.
    "founder_config": {"type": "str"},
    # Whether the node may take the address of a member.
    "replaces": {"type": "bool", "default": False},
    # Why the node's log could not be read.
    "reason": {"type": "str", "default": ""},
}


def run_format(host: Host, config: str) -> None:
    output = host.attempt("bbd", "--config", config, "format")
    if output.status != 0:
        advice = (
            "\nThe playbooks never overwrite data. If the device's contents are not needed, "
            "erase it by hand and run them again."
        )
        raise HostError(output.stderr.strip() + (advice if "--force" in output.stderr else ""))


def check_cluster(host: Host) -> None:
    status = cluster_of(host).status()
    # The only server of an inventory has no `join`, so `bbd format` would create a new cluster.
    if not status["nodes"]:
        raise HostError(
            f"this server is not formatted ({host.params['reason']}), and no server of the cluster "
            "that owns the backing file system replies. Start that cluster. If it no longer "
            "exists, remove the directory .burstbay from the backing file system."
        )
    # `bbd format` itself withdraws an entry that never started.
    listen = host.params["node"]["listen"]
    members = [node for node in members_at(status, listen) if node["state"] != "joining"]
    if members and not host.params["replaces"]:
        raise HostError(
            f"node {members[-1]['node']} of the cluster has this host's address, but its commit "
            f"log is not usable here ({host.params['reason']}). Correct burstbay_log, or run "
            "replace_node.yml if the log is lost."
        )


def format_node(host: Host) -> Json:
    if host.check_mode:
        return {"changed": True}
    if host.params["founder_config"]:
        with atomic.temporary_beside(CONFIG, host.params["founder_config"].encode()) as config:
            run_format(host, config)
    else:
        check_cluster(host)
        run_format(host, CONFIG)
    return {"changed": True}


if __name__ == "__main__":
    run_module(OPTIONS, format_node)
