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
        raise HostError(
            f"{output.stderr.strip()}\nThis node was not formatted. The playbooks never overwrite "
            "data: if a device's contents are not needed, erase it by hand and run them again."
        )


def require_free_address(host: Host) -> None:
    status = cluster_of(host).status()
    # `bbd format` itself withdraws an entry that never started.
    members = [
        n for n in members_at(status, host.params["node"]["listen"]) if n["state"] != "joining"
    ]
    if members:
        raise HostError(
            f"node {members[-1]['node']} of the cluster has this host's address, but its commit "
            f"log is not usable here ({host.params['reason']}). Correct burstbay_log, or run "
            "replace_node.yml if the log is lost."
        )


def format_node(host: Host) -> Json:
    founder_config = host.params["founder_config"]
    if not founder_config and not host.params["replaces"] and not host.check_mode:
        require_free_address(host)
    if host.check_mode:
        return {"changed": True}
    if founder_config:
        with atomic.temporary_beside(CONFIG, founder_config.encode()) as config:
            run_format(host, config)
    else:
        run_format(host, CONFIG)
    return {"changed": True}


if __name__ == "__main__":
    run_module(OPTIONS, format_node)
