"""Validates the whole inventory, whatever --limit says, and describes the cluster."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

from ..module_utils.keys import fingerprint
from ..plugin_utils import package_choice, render, validation
from ..plugin_utils.action import Action, Json, refusal
from ..plugin_utils.values import endpoint, host_name
from ..plugin_utils.variables import PREFIX, ROLE_OF_GROUP, Settings, resolve, roles_of

TITLE = "The inventory is not valid."
NODE_OPERATIONS = ("add_node", "replace_node", "replace_device")
MUNGE_KEY_BYTES = range(32, 1025)


def read_hosts(variables: Json) -> tuple[dict[str, Settings], list[str]]:
    """Returns the settings of all hosts. A mistake that several hosts share is reported once."""
    groups = {group: variables["groups"].get(group, []) for group in ROLE_OF_GROUP}
    members = {group: set(names) for group, names in groups.items()}
    hosts, hosts_with = {}, defaultdict(list)
    for name in dict.fromkeys(name for names in groups.values() for name in names):
        hosts[name], problems = resolve(variables["hostvars"][name], roles_of(name, members))
        for problem in problems or validation.check_host(hosts[name]):
            hosts_with[problem].append(name)
    others = {p: f" and {len(n) - 1} more" if n[1:] else "" for p, n in hosts_with.items()}
    return hosts, [f"{names[0]}{others[p]}: {p}" for p, names in hosts_with.items()]


def check_packages(hosts: Mapping[str, Settings]) -> Iterator[str]:
    wanted = {
        (
            h["package_directory"],
            tuple(render.package_names(h, has_client_verbs=False)),
            h["version"],
        )
        for h in hosts.values()
        if h["package_directory"] and h["install"]
    }
    yield from sorted({p for each in wanted if (p := package_choice.check_directory(*each))})


def check_target(operation: str, hosts: Mapping[str, Settings], variables: Json) -> Iterator[str]:
    node = next(iter(hosts.values()))["node"]
    if "server" not in hosts.get(node, {}).get("roles", ()):
        yield f"{operation}.yml needs -e burstbay_node=HOST, with a host of burstbay_servers"
    elif node not in variables["ansible_play_hosts_all"]:
        yield f"--limit leaves out {node}"


def old_address(hosts: Mapping[str, Settings], cluster: Json) -> str:
    """Returns the address of the node that is being replaced. Raises ValueError."""
    name = next(iter(hosts.values()))["node"]
    host = hosts[name]
    address = endpoint(host_name(host["old_address"] or host["address"]), host["port"])
    for other, listen in cluster["listen"].items():
        if listen == address and other != name:
            raise ValueError(f"{address} is the address of {other}, which is in the inventory")
    return address


class ActionModule(Action):
    def act(self, arguments: Json, variables: Json) -> Json:
        operation = arguments["operation"]
        in_inventory = variables["hostvars"][variables["inventory_hostname"]]
        misplaced = [n for n in variables if n.startswith(PREFIX) and n not in in_inventory]
        if misplaced:
            text = "is set in a play or role; set it in the inventory, which all hosts share"
            return refusal(TITLE, [f"{name} {text}" for name in misplaced])
        hosts, problems = read_hosts(variables)
        problems = problems or list(validation.check_cluster(hosts))
        if not problems and operation in NODE_OPERATIONS:
            problems.extend(check_target(operation, hosts, variables))
        # A cluster can be stopped and started without its package files.
        if not problems and operation not in ("shutdown", "start", "replace_device"):
            problems.extend(check_packages(hosts))
        if problems:
            return refusal(TITLE, problems)
        cluster = {**render.describe_cluster(hosts), "operation": operation}
        try:
            if operation == "replace_node":
                cluster["old_address"] = old_address(hosts, cluster)
            cluster["munge_fingerprint"] = self.munge_fingerprint(cluster["munge_key_file"])
        except ValueError as error:
            return refusal(TITLE, [str(error)])
        return cluster

    def munge_fingerprint(self, path: str | None) -> str | None:
        if not path:
            return None
        if not Path(path).is_file():
            raise ValueError(f"burstbay_munge_key_file: the controller has no file {path}")
        key = self.read(path)
        if len(key) not in MUNGE_KEY_BYTES:
            raise ValueError(f"burstbay_munge_key_file must have 32 to 1024 bytes, not {len(key)}")
        return fingerprint(key)
