"""Relates the inventory's devices to those in `bbadm cluster status --json`."""

from typing import Any, Dict, List, Mapping, Sequence, Tuple

Store = Mapping[str, Any]


def name_of(store: Store) -> str:
    """Returns the name under which a server reports the device."""
    if store.get("path"):
        return str(store["path"])
    controller = store["pci"].lower() if store.get("pci") else store["nvmeof"]
    return f"{controller}/ns{store.get('namespace') or 1}"


def table_of(device: Store) -> Dict[str, Any]:
    """Returns the keys of bb.conf for a device that a server reports."""
    if device["provider"] == "io_uring":
        return {"path": device["name"]}
    controller, _, namespace = device["name"].rpartition("/ns")
    kind = "nvmeof" if "://" in controller else "pci"
    return {kind: controller, "namespace": int(namespace), "driver": device["provider"]}


def compare(listed: Sequence[str], reported: Sequence[Store]) -> Tuple[List[str], List[Store]]:
    """Returns the listed names that are not in service, and the failed or unlisted devices."""
    working = [device.get("name") for device in reported if not device["given_up"]]
    new = [name for name in listed if name not in working]
    old = [device for device in reported if device["given_up"] or device.get("name") not in listed]
    return new, old
