"""Derives each host's files and task arguments from its settings."""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Mapping
from typing import Any

from ..module_utils.host import CONFIG, HEADER, SERVER_KEY_FILE, SETTINGS_VARIABLE
from ..module_utils.quoting import environment_file, toml_table, unit_instance, unit_word, word
from ..module_utils.stores import name_of
from . import qos
from .values import MIB, endpoint, size_bytes
from .variables import Settings

KEY_PATHS = {"munge": "/etc/munge/munge.key", "cluster": "/etc/burstbay/cluster.key"}
# Huge pages for queues and for SPDK's heap, as in `bbadm device setup`.
DRIVER_BYTES = 128 * MIB

Json = dict[str, Any]


def must_encrypt(settings: Json) -> bool:
    """Whether a host or the cluster requires encryption. Only then do the clients have a pin."""
    return settings["auth"] != "none" and settings["encryption"] in (None, "required")


def _stores(host: Settings) -> list[Json]:
    return [host["log"], *host["devices"]]


def _metrics_address(host: Settings, *, is_monitored: bool) -> str | None:
    if not (is_monitored if host["metrics"] is None else host["metrics"]):
        return None
    default = host["address"] if is_monitored else "127.0.0.1"
    return endpoint(host["metrics_address"] or default, host["metrics_port"])


def _survey_arguments(host: Settings) -> Json:
    paths = KEY_PATHS if host["auth"] == "munge" else {}
    uses = {"munge": host["manage_munge"], "cluster": "server" in host["roles"]}
    arguments: Json = {"key_paths": {name: path for name, path in paths.items() if uses[name]}}
    if "server" in host["roles"]:
        arguments["server"] = {
            "bfs_path": host["bfs_path"],
            "listen": endpoint(host["address"], host["port"]),
            "addresses": [host["address"], *(rail["address"] for rail in host["rails"])],
            "log": name_of(host["log"]),
            "devices": [name_of(device) for device in host["devices"]],
        }
    return arguments


def describe_cluster(hosts: Mapping[str, Settings]) -> Json:
    """Returns what each host must know about the others."""
    servers = {name: host for name, host in hosts.items() if "server" in host["roles"]}
    founder = next(name for name, host in servers.items() if not host["witness"])
    is_monitored = any("monitoring" in host["roles"] for host in hosts.values())
    rails = [rail for host in servers.values() for rail in host["rails"]]
    # One client stands for those that already have the site's munge key.
    clients = [name for name, host in hosts.items() if "client" in host["roles"]]
    return {
        "founder": founder,
        "data_servers": sum(not host["witness"] for host in servers.values()),
        "bfs_path": servers[founder]["bfs_path"],
        "auth": servers[founder]["auth"],
        "encryption": servers[founder]["encryption"],
        "munge_key_file": servers[founder]["munge_key_file"],
        "listen": {name: endpoint(host["address"], host["port"]) for name, host in servers.items()},
        "metrics": {n: _metrics_address(h, is_monitored=is_monitored) for n, h in servers.items()},
        "installs": {name: host["install"] for name, host in servers.items()},
        "has_client_verbs": any(
            rail["protocol"] == "verbs" and rail["traffic"] != "servers" for rail in rails
        ),
        "surveys": {name: _survey_arguments(hosts[name]) for name in [*servers, *clients[:1]]},
    }


def package_names(host: Settings, *, has_client_verbs: bool) -> list[str]:
    is_server, is_client = "server" in host["roles"], "client" in host["roles"]
    has_verbs = any(rail["protocol"] == "verbs" for rail in host.get("rails", ()))
    fabrics = [store["nvmeof"] or "" for store in _stores(host)] if is_server else []
    has_verbs = has_verbs or any(address.startswith("rdma:") for address in fabrics)
    needs = {
        "burstbay-client": is_server or is_client,
        "burstbay-server": is_server,
        "burstbay-ime-compat": host.get("ime_compat"),
        "munge": (is_server or is_client) and host["auth"] == "munge" and host["manage_munge"],
        "verbs": has_verbs or (is_client and has_client_verbs),
        "fuse3": host.get("mount_point"),
    }
    return [name for name, is_needed in needs.items() if is_needed]


def _client_table(host: Settings, cluster: Json) -> str:
    """Has only settings that release 0.5 accepts, because a job may bring its own library."""
    # With `preferred` in place of `off`, a running mount follows when encryption is turned on.
    encryption = "preferred" if host["encryption"] == "off" else host["encryption"]
    return toml_table(
        "[client]",
        {
            "servers": list(cluster["listen"].values()),
            "mount_point": cluster["bfs_path"],
            "fuse_mount_point": host.get("mount_point") or None,
            "auth": "munge" if host["auth"] == "munge" else None,
            "encryption": encryption,
            "munge_socket": host["munge_socket"],
            "slice": host["slice"],
            **(host.get("client_settings") or {}),
        },
    )


def _pin_removal(host: Settings) -> list[Json]:
    """Precedes bb.conf, because a client rejects a pin together with the method `none`."""
    return [] if must_encrypt(host) else [{"path": SERVER_KEY_FILE, "content": ""}]


def managed_tables(host: Settings, metrics: str | None, log_level: str | None) -> dict[str, Json]:
    """The keys that have variables, in the tables that `server_settings` can extend."""
    keys = ("buffers", "shards", "reactors", "metadata_memory", "batch_scheduling", "nvme_timeout")
    node = {
        "listen": endpoint(host["address"], host["port"]),
        **{key: host[key] for key in (*keys, "io_driver", "punch_holes", "witness", "slice")},
        "domain": host["domain"],
        "log_level": log_level,
    }
    auth = {key: host[key] for key in ("munge_socket", "admin_group", "encryption")}
    return {
        "node": node,
        "bfs": {"path": host["bfs_path"], "threads": host["bfs_threads"]},
        # The roles install the key at its default path.
        "auth": {"method": host["auth"], **auth, "key": None},
        "fence": {key: host[f"fence_{key}"] or None for key in ("command", "delay", "timeout")},
        "metrics": {"enabled": True if metrics else None, "listen": metrics},
        "cluster": {
            **{key: host[key] for key in ("geometry", "partitions", "region", "placement")},
            "expected_nodes": host["expected_nodes"],
            "join": None,
        },
    }


def _further_keys(host: Settings, table: str) -> Json:
    return dict(sorted(host["server_settings"].get(table, {}).items()))


def _server_tables(host: Settings, metrics: str | None, log_level: str | None) -> str:
    """The tables that a server reads only when it starts, if `log_level` is None."""
    single = managed_tables(host, metrics, log_level)
    for table in sorted(host["server_settings"]):
        single[table] = {**single.get(table, {}), **_further_keys(host, table)}
    del single["cluster"]
    node = single.pop("node")
    rails = [
        {**rail, "address": endpoint(rail["address"], rail["port"] or host["port"]), "port": None}
        for rail in host["rails"]
    ]
    tables = [
        ("[node]", node),
        *(("[[rail]]", dict(sorted(rail.items()))) for rail in rails),
        *((f"[{table}]", values) for table, values in single.items()),
        ("[log]", dict(sorted(host["log"].items()))),
    ]
    return "".join(toml_table(header, values) for header, values in tables)


def _server_config(name: str, host: Settings, cluster: Json, *, is_founder: bool) -> str:
    # With `join` in every bb.conf, a `bbd format` by hand cannot create a second cluster either.
    join = [address for other, address in cluster["listen"].items() if other != name]
    creation = managed_tables(host, None, None)["cluster"]
    # The key only sets the default number of partitions.
    if is_founder and not host["partitions"]:
        creation["expected_nodes"] = host["expected_nodes"] or cluster["data_servers"]
    membership = creation if is_founder or not join else {"join": join}
    return "".join(
        [
            HEADER,
            _server_tables(host, cluster["metrics"][name], host["log_level"]),
            *(toml_table("[[device]]", dict(sorted(d.items()))) for d in host["devices"]),
            toml_table("[cluster]", {**membership, **_further_keys(host, "cluster")}),
            _client_table(host, cluster),
        ]
    )


def _drop_in(host: Settings, directories: list[str], digest: str) -> str:
    mounts = " ".join(map(unit_word, [host["bfs_path"], *directories]))
    return (
        f"{HEADER}[Unit]\nRequiresMountsFor={mounts}\n\n[Service]\n"
        "# The playbooks restart a server whose process has another value.\n"
        f"Environment={SETTINGS_VARIABLE}={digest}\n"
    )


def _server(name: str, host: Settings, cluster: Json) -> Json:
    stores = _stores(host)
    directories = sorted({posixpath.dirname(store["path"]) for store in stores if store["size"]})
    environment = environment_file(host["server_environment"])
    drivers = sorted({store["driver"] for store in stores if store["driver"]})
    at_start = [_server_tables(host, cluster["metrics"][name], None), environment, *drivers]
    digest = hashlib.sha256("\0".join(at_start).encode()).hexdigest()[:16]
    config = _server_config(name, host, cluster, is_founder=False)
    needs_huge_pages = any(not store["path"] for store in stores)
    huge_page_bytes = size_bytes(host["buffers"]) + DRIVER_BYTES if needs_huge_pages else 0
    listen = cluster["listen"][name]
    return {
        "node": {
            "listen": listen,
            "servers": list(cluster["listen"].values()),
            "timeout": host["timeout"],
        },
        "config": config,
        "digest": digest,
        "founder_config": _server_config(name, host, cluster, is_founder=True),
        "controllers": sorted({store["pci"].lower() for store in stores if store["pci"]}),
        "huge_page_bytes": size_bytes(host["huge_pages"] or str(huge_page_bytes)),
        "driver_bytes": DRIVER_BYTES if needs_huge_pages and not host["huge_pages"] else 0,
        "directories": directories,
        "quotas": {group: size_bytes(str(size)) for group, size in (host["quotas"] or {}).items()},
        "qos_rules": [qos.rule(entry) for entry in host["qos_rules"] or []],
        "files": [
            *_pin_removal(host),
            {"path": CONFIG, "content": config, "validate": ["bbd", "check", "--config"]},
            {"path": "/etc/burstbay/bbd.env", "content": environment and HEADER + environment},
            {
                "path": "/etc/systemd/system/bbd.service.d/50-ansible.conf",
                "content": _drop_in(host, directories, digest),
            },
        ],
    }


def _client(host: Settings, cluster: Json) -> Json:
    files = []
    if "server" not in host["roles"]:
        # Release 0.5 rejects `auth = "none"` under [client], and ignores this table.
        auth = toml_table("[auth]", {"method": "none"}) if host["auth"] == "none" else ""
        config = HEADER + auth + _client_table(host, cluster)
        files = [*_pin_removal(host), {"path": CONFIG, "content": config, "public": True}]
    if host["mount_point"]:
        options = " ".join(f"-o {word(option)}" for option in host["mount_options"])
        files.append(
            {
                "path": f"/etc/burstbay/bbfs/{unit_instance(host['mount_point'])}.env",
                "content": options and HEADER + environment_file({"BBFS_OPTIONS": options}),
            }
        )
    return {"directories": [host["mount_point"]] if host["mount_point"] else [], "files": files}


def describe_host(name: str, host: Settings, cluster: Json) -> Json:
    """Returns the host's settings, and the arguments of the roles' tasks."""
    return {
        **host,
        "survey": _survey_arguments(host),
        "packages": {
            "names": package_names(host, has_client_verbs=cluster["has_client_verbs"]),
            "directory": host["package_directory"],
            "version": host["version"],
        },
        "server": _server(name, host, cluster) if "server" in host["roles"] else None,
        "client": _client(host, cluster) if "client" in host["roles"] else None,
    }
