"""Syncs all dirty data to the backing file system."""

from ..module_utils.host import NODE_OPTIONS, Host, HostError, Json, cluster_of, run_module


def flush(host: Host) -> Json:
    cluster = cluster_of(host)
    status = cluster.status()
    if not status["nodes"] or status["raft"]["leader"] is None or status["partitions"]["down"]:
        raise HostError(
            f"the cluster cannot be flushed: {'; '.join(status['problems'])}. Run start.yml first, "
            "or set burstbay_flush to false to stop with dirty data in the buffer."
        )
    unsynced = status["bytes"]["dirty"] + status["bytes"]["pending"]
    if not host.check_mode:
        cluster.bbadm("cluster", "flush")
    return {"changed": unsynced > 0, "unsynced_bytes": unsynced}


if __name__ == "__main__":
    run_module(NODE_OPTIONS, flush)
