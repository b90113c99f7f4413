"""Finds the mistakes in an inventory that its argument specs cannot express."""

from __future__ import annotations

import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ..module_utils.stores import name_of
from . import qos
from .render import managed_tables, must_encrypt
from .values import MIB, endpoint, host_name, size_bytes
from .variables import PREFIX, Settings

Problems = Iterator[str]

# The limits of the server, which `bbd check` applies again on each host.
BYTES_MIN = 64 * MIB
REACTOR_BYTES = 32 * MIB
RAILS_MAX = 16
DATA_BLOCKS_MAX, PARITY_BLOCKS_MAX = 16, 4
RANGES = {
    "port": (1, 65535),
    "metrics_port": (1, 65535),
    "shards": (1, 64),
    "reactors": (1, 64),
    "partitions": (1, 32768),
    "expected_nodes": (1, 32768),
    "bfs_threads": (1, 256),
    "nvme_timeout": (1, 3600),
    "timeout": (1, 1 << 31),
    "accept_idle_seconds": (1, 3600),
    "scrape_interval": (1, 3600),
}
PATHS = (
    "package_directory",
    "munge_key_file",
    "munge_socket",
    "bfs_path",
    "mount_point",
    "prometheus_config",
    "grafana_provisioning",
    "accept_directory",
    "accept_reports",
)
SAME_ON_SERVERS = (
    "bfs_path",
    "geometry",
    "partitions",
    "expected_nodes",
    "region",
    "placement",
    "admin_group",
    "fence_command",
    "quotas",
    "qos_rules",
)
SAME_ON_SERVERS_AND_CLIENTS = ("auth", "encryption", "munge_key_file")
NAME = r"[A-Za-z0-9][\w.-]{0,31}"
KEY = r"[A-Za-z0-9_-]+"
VARIABLE_OF_TABLE = {
    "rail": "rails",
    "log": "log",
    "device": "devices",
    "client": "client_settings",
}
LOG_LEVEL = "(error|warn|info|debug|trace)"


def _attempt(name: str, parse: Callable[..., Any], *arguments: Any, **options: Any) -> Problems:
    try:
        parse(*arguments, **options)
    except ValueError as error:
        yield f"{name}: {error}"


def _size(name: str, text: str | None, bytes_min: int) -> Problems:
    try:
        if text is not None and size_bytes(text) < bytes_min:
            yield f"{name} must be at least {bytes_min // MIB} MiB, not {text}"
    except ValueError as error:
        yield f"{name}: {error}"


def _path(name: str, path: str | None) -> Problems:
    if path and (not re.match("/[^/]", path) or posixpath.normpath(path) != path):
        yield f"{name} must be an absolute path without '..', '//' or a final '/', not '{path}'"


def _has_control_character(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_control_character, [*value, *value.values()]))
    if isinstance(value, list):
        return any(map(_has_control_character, value))
    return isinstance(value, str) and re.search(r"[\x00-\x1f\x7f]", value) is not None


def _store(name: str, store: Mapping[str, Any]) -> Problems:
    if sum(bool(store[kind]) for kind in ("path", "pci", "nvmeof")) != 1:
        yield f"{name} needs exactly one of path, pci and nvmeof"
    elif store["path"]:
        yield from _path(f"{name}.path", store["path"])
        yield from _size(f"{name}.size", store["size"], BYTES_MIN)
        if store["namespace"] is not None or store["driver"]:
            yield f"{name}: namespace and driver apply only to pci and nvmeof"
    elif store["size"]:
        yield f"{name}: size applies only to path"
    elif store["namespace"] is not None and store["namespace"] < 1:
        yield f"{name}.namespace must be at least 1"
    elif store["pci"]:
        if not re.fullmatch(r"[\da-f]{4,5}:[\da-f]{2}:[01][\da-f]\.[0-7]", store["pci"].lower()):
            yield f'{name}.pci must be like "0000:5e:00.0", in quotes, not {store["pci"]}'
    elif not re.fullmatch(r"(tcp|rdma)://[^/]+:\d+/nqn\.\S+", store["nvmeof"]):
        yield f"{name}.nvmeof must be like tcp://192.0.2.1:4420/nqn.2016-06.io.spdk:cnode1"
    elif store["driver"] == "vfio":
        yield f"{name}: nvmeof needs the driver spdk"


def _stores(host: Settings) -> Problems:
    if host["witness"] and host["devices"]:
        yield "a witness stores no data; set burstbay_devices to []"
    if not host["witness"] and not host["devices"]:
        yield "burstbay_devices is empty; list the data devices, or set burstbay_witness"
    named = {f"burstbay_devices[{at}]": store for at, store in enumerate(host["devices"])}
    seen = set()
    for name, store in {"burstbay_log": host["log"], **named}.items():
        problems = list(_store(name, store))
        yield from problems
        if not problems:
            if name_of(store) in seen:
                yield f"{name}: {name_of(store)} is listed twice"
            seen.add(name_of(store))


def _network(host: Settings) -> Problems:
    yield from _attempt("burstbay_address", host_name, host["address"])
    if host["metrics_address"]:
        yield from _attempt("burstbay_metrics_address", host_name, host["metrics_address"])
    if len(host["rails"]) > RAILS_MAX:
        yield f"burstbay_rails has more than {RAILS_MAX} rails"
    for at, rail in enumerate(host["rails"]):
        name = f"burstbay_rails[{at}]"
        yield from _attempt(f"{name}.address", host_name, rail["address"], allow_name=False)
        lowest, highest = RANGES["port"]
        if rail["port"] is not None and not lowest <= rail["port"] <= highest:
            yield f"{name}.port must be {lowest} to {highest}"
        is_verbs = rail["protocol"] == "verbs"
        if rail["trusted"] and not is_verbs:
            yield f"{name}.trusted applies only to a verbs rail"
        elif is_verbs and not rail["trusted"] and must_encrypt(host):
            yield (
                f"{name} is a verbs rail, which is never encrypted. Add `trusted: true` to it if "
                "the fabric needs no encryption, or set its protocol to tcp"
            )


def _memory(host: Settings) -> Problems:
    buffers_min = max((host["shards"] or 1) * BYTES_MIN, (host["reactors"] or 1) * REACTOR_BYTES)
    problems = list(_size("burstbay_buffers", host["buffers"], buffers_min))
    yield from problems
    if not problems:
        yield from _size("burstbay_huge_pages", host["huge_pages"], size_bytes(host["buffers"]))
    yield from _size("burstbay_metadata_memory", host["metadata_memory"], 16 * MIB)


def _format(host: Settings) -> Problems:
    found = re.fullmatch(r"(\d+)\+(\d+)", host["geometry"])
    if not (found and 1 <= int(found[1]) <= DATA_BLOCKS_MAX and int(found[2]) <= PARITY_BLOCKS_MAX):
        yield f"burstbay_geometry must be N+K from 1+0 to 16+4, not {host['geometry']}"
    if host["region"]:
        problems = list(_attempt("burstbay_region", size_bytes, host["region"]))
        if problems or size_bytes(host["region"]) not in [1 << bits for bits in range(20, 41)]:
            yield "burstbay_region must be a power of two from 1MiB to 1TiB"


def _server_settings(host: Settings) -> Problems:
    """Checks only the form. `bbd check` knows the keys and their values."""
    # The host's own address may be invalid, and does not affect the names of the keys.
    managed = managed_tables({**host, "address": "localhost"}, None, None)
    for table, values in host["server_settings"].items():
        name = f"burstbay_server_settings.{table}"
        if table in VARIABLE_OF_TABLE:
            yield f"{name} is not allowed; use {PREFIX}{VARIABLE_OF_TABLE[table]}"
        elif not re.fullmatch(KEY, table) or not isinstance(values, dict):
            yield f"{name} must be a table of bb.conf with its keys, as in node: {{restart: false}}"
        else:
            for key, value in values.items():
                if key in managed.get(table, ()):
                    yield f"{name}.{key} is managed by the collection; see the role's variables"
                elif not re.fullmatch(KEY, key) or isinstance(value, dict):
                    yield f"{name}.{key} needs a plain name, and a single value or a list"


def _server(host: Settings) -> Problems:
    for check in (_network, _stores, _memory, _format, _server_settings):
        yield from check(host)
    yield from _size("burstbay_accept_size", host["accept_size"], 16 * MIB)
    if not host["bfs_path"]:
        yield "burstbay_bfs_path is empty"
    directives = (host["log_level"] or "info").split(",")
    if not all(re.fullmatch(rf"([\w:]+=)?{LOG_LEVEL}", part.strip()) for part in directives):
        yield "burstbay_log_level must be like info or warn,bb_server::membership=debug"
    if host["encryption"] == "required" and host["auth"] != "munge":
        yield "burstbay_encryption: required needs munge"
    if host["admin_group"] and host["auth"] != "munge":
        yield "burstbay_admin_group has no effect without munge"
    if (host["fence_delay"] or host["fence_timeout"]) and not host["fence_command"]:
        yield "burstbay_fence_delay and burstbay_fence_timeout need burstbay_fence_command"
    for group, size in (host["quotas"] or {}).items():
        yield from _size(f"burstbay_quotas.{group}", str(size), MIB)
    for number, entry in enumerate(host["qos_rules"] or [], start=1):
        try:
            qos.rule(entry)
        except ValueError as error:
            yield f"burstbay_qos_rules, entry {number}: {error}"
    for name, value in host["server_environment"].items():
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII) or not isinstance(value, str):
            yield f"burstbay_server_environment: {name} needs a valid name and a value in quotes"


def check_host(host: Settings) -> Problems:
    """Checks the settings of one host, whose types are correct."""
    for name, value in host.items():
        if _has_control_character(value):
            yield f"{PREFIX}{name} contains a control character"
        if name in PATHS:
            yield from _path(PREFIX + name, value)
        if name in RANGES and value is not None and not RANGES[name][0] <= value <= RANGES[name][1]:
            yield f"{PREFIX}{name} must be {RANGES[name][0]} to {RANGES[name][1]}, not {value}"
    if host["version"] and not re.fullmatch(r"\d[\w.+~]*-[\w.+~]+", host["version"]):
        yield f"burstbay_version must be VERSION-RELEASE, such as 0.5.0-1, not {host['version']}"
    for name in ("slice", "domain"):
        if host.get(name) is not None and not re.fullmatch(NAME, host[name], re.ASCII):
            yield f"{PREFIX}{name} must be 1 to 32 letters, digits, dots, hyphens and underscores"
    if "server" in host["roles"]:
        yield from _server(host)


def _differences(hosts: Mapping[str, Settings], names: tuple[str, ...]) -> Problems:
    for name in names:
        first_host_with = {str(host[name]): key for key, host in reversed(list(hosts.items()))}
        if len(first_host_with) > 1:
            found = ", ".join(sorted(f"{key} has {v}" for v, key in first_host_with.items()))
            yield f"{PREFIX}{name} must be the same on all hosts, but {found}"


def _shared(servers: Mapping[str, Settings]) -> Problems:
    users = defaultdict(list)
    for name, host in servers.items():
        users[f"the tcp address {endpoint(host['address'], host['port'])}"].append(name)
        for rail in host["rails"]:
            address = endpoint(rail["address"], rail["port"] or host["port"])
            users[f"the {rail['protocol']} address {address}"].append(name)
        for store in (host["log"], *host["devices"]):
            if store["nvmeof"]:
                users[f"the device {name_of(store)}"].append(name)
    for what, names in users.items():
        if len(names) > 1:
            yield f"{what} is used more than once: by {' and '.join(names)}"


def _overlap(one: str, other: str) -> bool:
    return posixpath.commonpath([one, other]) in (one, other)


def check_cluster(hosts: Mapping[str, Settings]) -> Problems:
    """Compares hosts that have each passed `check_host`."""
    servers = {name: host for name, host in hosts.items() if "server" in host["roles"]}
    members = {name: host for name, host in hosts.items() if host["roles"] != ["monitoring"]}
    storing = [host for host in servers.values() if not host["witness"]]
    if not storing:
        yield "the group burstbay_servers has no host with data devices"
        return
    yield from _differences(servers, SAME_ON_SERVERS)
    yield from _differences(members, SAME_ON_SERVERS_AND_CLIENTS)
    further = "server_settings.cluster"
    tables = {name: host["server_settings"].get("cluster", {}) for name, host in servers.items()}
    yield from _differences(
        {name: {further: dict(sorted(table.items()))} for name, table in tables.items()}, (further,)
    )
    yield from _shared(servers)
    geometry, bfs_path = storing[0]["geometry"], storing[0]["bfs_path"]
    needed = 1 + int(geometry.split("+")[1])
    if sum(len(host["devices"]) for host in storing) < needed:
        yield f"the geometry {geometry} needs at least {needed} data devices in the cluster"
    is_monitored = any("monitoring" in host["roles"] for host in hosts.values())
    slices = {host["slice"] or "0" for host in storing}
    for name, host in hosts.items():
        mount_point = host.get("mount_point")
        if mount_point == bfs_path:
            if name in servers:
                yield (
                    f"{name}: a server must see the backing file system, so its "
                    f"burstbay_mount_point cannot be {bfs_path}"
                )
        elif mount_point and _overlap(mount_point, bfs_path):
            yield f"{name}: burstbay_mount_point overlaps the backing file system {bfs_path}"
        if name in members and host["slice"] and host["slice"] not in slices:
            yield f"{name}: no server with data devices has the burstbay_slice {host['slice']}"
        if is_monitored and host.get("metrics") is False:
            yield f"{name}: burstbay_metrics is false, but burstbay_monitoring has hosts"
