"""Adds the listed data devices to a running node, and then removes failed and unlisted ones."""

from ..module_utils import atomic, stores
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
from ..module_utils.quoting import toml_table

OPTIONS: Json = {
    **NODE_OPTIONS,
    "devices": {"type": "list", "elements": "dict", "required": True},
    # The node's bb.conf, which lists `devices`.
    "config": {"type": "str", "required": True},
    # Without this, a node that has a device to remove is left as it is.
    "remove": {"type": "bool", "required": True},
}


def write_config(host: Host, text: str) -> bool:
    changed = atomic.read(CONFIG) != text
    if changed and not host.check_mode:
        atomic.replace(host, CONFIG, text, ["bbd", "check", "--config"])
    return changed


def apply(host: Host) -> Json:
    cluster = cluster_of(host)
    own = members_at(cluster.status(), host.params["node"]["listen"])[-1:]
    if [node["state"] for node in own] != ["active"]:
        raise HostError(
            "this server is not active, so its devices cannot be changed. If it does not start "
            "because a device is missing, see `bbd run --give-up`."
        )
    listed = {stores.name_of(device): device for device in host.params["devices"]}
    new, old = stores.compare(list(listed), own[0]["devices"])
    if old and not host.params["remove"]:
        host.module.warn("this server has a failed or unlisted device; run replace_device.yml")
        return {"changed": False}
    removed = [device["device"] for device in old]
    result = {"changed": bool(new or removed), "added": new, "removed": removed}
    if host.check_mode:
        return result
    # The server must find a working device in bb.conf until its blocks have been copied.
    kept = [toml_table("[[device]]", stores.table_of(d)) for d in old if not d["given_up"]]
    if write_config(host, host.params["config"] + "".join(kept)):
        result["changed"] = True
    controllers = [listed[name]["pci"] for name in new if listed[name].get("pci")]
    if controllers:
        host.run("bbadm", "device", "setup", "--config", CONFIG)
    for name in new:
        cluster.bbadm("device", "add", str(own[0]["node"]), name)
    for number in removed:
        cluster.bbadm("device", "remove", "--yes", "--wait", str(number))
    if removed:
        write_config(host, host.params["config"])
    return result


if __name__ == "__main__":
    run_module(OPTIONS, apply)
