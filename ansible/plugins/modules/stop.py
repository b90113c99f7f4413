"""Stops all servers together, so that every partition keeps its replicas."""

from ..module_utils.host import NODE_OPTIONS, Host, HostError, Json, cluster_of, run_module


def stop(host: Host) -> Json:
    if host.check_mode:
        return {"changed": True}
    try:
        cluster_of(host).bbadm("cluster", "stop", "--yes")
    except HostError as error:
        # The command needs a Raft leader, and a release that has it on every server.
        host.module.warn(f"the servers are stopped one by one instead: {error}")
        return {"changed": False}
    return {"changed": True}


if __name__ == "__main__":
    run_module(NODE_OPTIONS, stop)
