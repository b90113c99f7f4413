"""Makes the cluster's quotas equal to the given ones."""

import json
from typing import Dict, Optional

from ..module_utils.host import NODE_OPTIONS, Cluster, Host, Json, cluster_of, run_module


def _limits(cluster: Cluster, *groups: str) -> Dict[int, Optional[int]]:
    listed = json.loads(cluster.bbadm("--json", "quota", "list", "--", *groups))
    return {group["gid"]: group["limit_bytes"] for group in listed["groups"]}


def apply(host: Host) -> Json:
    cluster = cluster_of(host)
    current = _limits(cluster)
    wanted: Dict[int, Optional[int]] = dict.fromkeys(current)
    # Every name is resolved before the first change.
    for group, size in host.params["quotas"].items():
        [gid] = _limits(cluster, group)
        wanted[gid] = int(size)
    changes = {gid: limit for gid, limit in wanted.items() if current.get(gid) != limit}
    if not host.check_mode:
        for gid, limit in changes.items():
            cluster.bbadm("quota", "set", str(gid), str(limit or "none"))
    return {"changed": bool(changes), "gids": sorted(changes)}


if __name__ == "__main__":
    run_module({**NODE_OPTIONS, "quotas": {"type": "dict", "required": True}}, apply)
