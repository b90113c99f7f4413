"""Decides from the hosts' surveys whether a playbook may run, and where the keys come from."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .render import KEY_PATHS, Json, must_encrypt

# munge rejects a credential whose time differs by more than 300 s. The rest is a margin for drift.
CLOCK_SKEW_SECONDS_MAX = 240
KEY_BYTES = {"munge": 128, "cluster": 32}
KEY_OWNERS = {"munge": "munge", "cluster": "root"}
# The results of `_encryption_mode` with which two servers cannot connect.
ENCRYPTION_CONFLICTS = ({"required", "off"}, {"required", "old and off"}, {"default", "off"})
STOP_SERVERS = "shutdown.yml -e burstbay_unmount=false"


@dataclass
class Situation:
    operation: str
    cluster: Json
    # The hosts that replied, including servers outside the play.
    surveys: Mapping[str, Json]
    # The hosts that the playbook was asked to work on, whether or not they replied.
    selected: Sequence[str]
    # The fingerprint of burstbay_munge_key_file.
    given_munge_key: str | None = None

    @property
    def servers(self) -> dict[str, Json]:
        names = [name for name in self.cluster["listen"] if name in self.surveys]
        return {name: self.surveys[name]["server"] for name in names}

    @property
    def unreachable(self) -> list[str]:
        return [name for name in self.cluster["listen"] if name not in self.surveys]

    @property
    def left_out(self) -> list[str]:
        return [name for name in self.cluster["listen"] if name not in self.selected]

    @property
    def exists(self) -> bool:
        return any(server["has_marker"] or server["running"] for server in self.servers.values())

    def holders(self, key: str) -> dict[str | None, list[str]]:
        """The hosts that need a key, by the fingerprint of the one that they have."""
        hosts = defaultdict(list)
        for name, survey in self.surveys.items():
            if key in survey["fingerprints"]:
                hosts[survey["fingerprints"][key]].append(name)
        return dict(hosts)


def _names(hosts: Sequence[str]) -> str:
    shown = 5
    more = f" and {len(hosts) - shown} more" if len(hosts) > shown else ""
    return ", ".join(hosts[:shown]) + more


def _creation(now: Situation) -> Iterator[str]:
    if now.exists:
        return
    missing = sorted({*now.unreachable, *now.left_out})
    text = f"{now.cluster['bfs_path']} belongs to no cluster on the servers that replied"
    if now.operation != "deploy":
        yield f"{text}. Mount the backing file system, or create the cluster with deploy.yml"
    elif missing:
        yield (
            f"{text}. A cluster is created only if all servers take part, but these are "
            f"unreachable or left out: {_names(missing)}"
        )


def _server(now: Situation, name: str, server: Json) -> Iterator[str]:
    bfs_path = now.cluster["bfs_path"]
    if not server["has_bfs"] or (now.exists and not server["has_marker"]):
        yield f"{name}: the cluster's backing file system is not mounted at {bfs_path}"
    for address in server["missing_addresses"]:
        yield f"{name}: no interface has the address {address}"
    log = now.cluster["surveys"][name]["server"]["log"]
    # A reinstalled host still has its log and devices, and resumes as the same node.
    may_be_member = now.exists and (log in server["not_blank"] or not log.startswith("/"))
    if server["not_blank"] and not may_be_member:
        yield (
            f"{name}: {_names(server['not_blank'])} contains data, which the playbooks never "
            "overwrite. Correct the inventory, or erase the device by hand"
        )
    if server["unlisted_devices"] and now.operation != "replace_device":
        yield (
            f"{name}: {_names(server['unlisted_devices'])} is in service, but not in "
            "burstbay_devices. List it again, or run replace_device.yml"
        )
    if server["unit_path"].startswith("/etc/") and now.cluster["installs"][name]:
        yield f"{name}: {server['unit_path']} hides the packaged unit; stop bbd and remove the file"


def _method(now: Situation) -> Iterator[str]:
    method, is_upgrade = now.cluster["auth"], now.operation == "upgrade"
    # An upgrade distributes no keys, so it cannot change the method of stopped servers either.
    others = {
        name: server["auth"]
        for name, server in now.servers.items()
        if server["auth"] not in (None, method) and (server["running"] or is_upgrade)
    }
    names = _names(list(others))
    if set(others.values()) == {"none"}:
        yield (
            f"burstbay_auth is munge, but these servers have no authentication: {names}. Choose: "
            "(1) To keep running without authentication, set burstbay_auth: none, which writes "
            "`none` for servers and clients and allows a rolling upgrade. (2) To use munge, stop "
            f"all servers with `{STOP_SERVERS}`, and run deploy.yml, which sets munge and a "
            "cluster key and starts them. Mounts and dirty data survive that, and so do open "
            "files, except in clients of release 0.5"
        )
    elif others:
        yield (
            f"burstbay_auth is {method}, but these servers have another method: {names}. All "
            "servers must change it together, so run shutdown.yml first, and then deploy.yml"
        )


def _encryption_mode(written: str | None, *, is_old: bool) -> str:
    """Unlike a written `required`, the default accepts clear text from an old server."""
    if is_old and written in (None, "off"):
        return "old and off"
    return written or "default"


def _encryption(now: Situation) -> Iterator[str]:
    running = [server for server in now.servers.values() if server["running"]]
    modes = set()
    for server in running:
        is_old = server["identity"]["is_old"]
        stays_old = is_old and now.operation != "upgrade"
        modes.add(_encryption_mode(server["encryption"], is_old=is_old))
        modes.add(_encryption_mode(now.cluster["encryption"], is_old=stays_old))
    is_authenticated = all(server["auth"] != "none" for server in running)
    if is_authenticated and any(conflict <= modes for conflict in ENCRYPTION_CONFLICTS):
        is_first_use = now.operation == "upgrade" and "old and off" in modes
        yield (
            "a server that requires encryption cannot reach one that has it off; "
            + ("remove burstbay_encryption for this upgrade, or " if is_first_use else "")
            + "deploy burstbay_encryption: preferred first"
        )


def _clocks(now: Situation) -> Iterator[str]:
    offsets = {name: survey["clock_offset"] for name, survey in now.surveys.items()}
    if now.cluster["auth"] == "munge" and offsets:
        slow, *_ = ordered = sorted(offsets, key=offsets.__getitem__)
        skew = offsets[ordered[-1]] - offsets[slow]
        if skew > CLOCK_SKEW_SECONDS_MAX:
            yield (
                f"the clock of {ordered[-1]} is {skew:.0f} s ahead of that of {slow}. munge "
                "fails at a difference of 300 s, so synchronize the clocks"
            )


def _key_problems(now: Situation, key: str) -> Iterator[str]:
    holders = now.holders(key)
    lacking = holders.pop(None, [])
    if key == "munge" and now.given_munge_key:
        holders.setdefault(now.given_munge_key, []).insert(0, "burstbay_munge_key_file")
    if len(holders) > 1:
        groups = "; another on ".join(_names(hosts) for hosts in holders.values())
        yield (
            f"the {key} keys differ: one is on {groups}. The playbooks never replace a key, so "
            f"correct or remove {KEY_PATHS[key]} where it is wrong"
        )
    elif lacking and not holders:
        absent = sorted({*now.unreachable, *now.left_out})
        if absent:
            yield (
                f"no host that replied has a {key} key. A key is created only if all servers "
                f"take part, but these are unreachable or left out: {_names(absent)}"
            )


def _changed_cluster_key(now: Situation) -> Iterator[str]:
    """A pin or token from the new key would lock the clients out of the running servers."""
    is_removed = set(now.holders("cluster")) == {None}
    changed = []
    for name, server in now.servers.items():
        identity = server["identity"]
        differs = identity["public_key"] not in (None, identity["pinned_key"])
        if (server["running"] and is_removed) or (server["matches_pin"] and differs):
            changed.append(name)
    if changed:
        yield (
            f"{KEY_PATHS['cluster']} was changed or removed while these servers ran: "
            f"{_names(changed)}. All servers must change the key together, so run "
            f"`{STOP_SERVERS}` first, and then deploy.yml"
        )


def _upgrade(now: Situation) -> Iterator[str]:
    if any(name in now.selected for name in now.cluster["listen"]):
        yield from (f"{name} is unreachable, so no server can stop" for name in now.unreachable)
    foreign = []
    for name, survey in now.surveys.items():
        is_new_server = name in now.servers and now.servers[name]["auth"] is None
        if name in now.selected and (survey["config"] == "manual" or is_new_server):
            foreign.append(name)
    if foreign:
        yield (
            "upgrade.yml rewrites bb.conf from the inventory, but deploy.yml has not configured "
            f"these hosts: {_names(foreign)}. Run deploy.yml first, which does not upgrade"
        )


def problems(now: Situation) -> list[str]:
    """Returns the reasons not to run the operation."""
    if now.operation == "shutdown":
        text = "a shutdown must include all servers, because the others would eject those that stop"
        return [f"{text}; left out: {_names(now.left_out)}"] if now.left_out else []
    found = list(_creation(now))
    for name, server in now.servers.items():
        if name in now.selected:
            found.extend(_server(now, name, server))
    found.extend([*_method(now), *_encryption(now)])
    # A client with a wrong clock or munge key does not endanger an upgrade.
    is_upgrade = now.operation == "upgrade"
    found.extend(_upgrade(now) if is_upgrade else _clocks(now))
    keys = ["cluster"] if is_upgrade else list(KEY_PATHS)
    found = found or [problem for key in keys for problem in _key_problems(now, key)]
    return found or list(_changed_cluster_key(now))


def server_key(cluster: Json, identities: Mapping[str, Json]) -> str | None:
    """Returns the public key to pin, or None if the hosts must have no pin. Raises ValueError.

    `identities` has the servers that replied. The first pin waits until all servers are known to
    be new. After that, a server that is down does not remove the pin from any host.
    """
    if not must_encrypt(cluster) or any(identity["is_old"] for identity in identities.values()):
        return None
    was_pinned = any(identity["pinned_key"] for identity in identities.values())
    if not was_pinned and identities.keys() != cluster["listen"].keys():
        return None
    for identity in identities.values():
        if identity["public_key"]:
            return str(identity["public_key"])
    name, identity = next(iter(identities.items()))
    raise ValueError(f"No server can derive its public key. {name}: {identity['problem']}")


def _key_transfer(now: Situation, key: str) -> dict[str, Any] | None:
    holders = now.holders(key)
    lacking = holders.pop(None, [])
    if not any(name in now.selected for name in lacking):
        return None
    transfer = {"name": key, "path": KEY_PATHS[key], "owner": KEY_OWNERS[key]}
    if key == "munge" and now.given_munge_key:
        return {**transfer, "file": now.cluster["munge_key_file"]}
    if holders:
        return {**transfer, "source": next(iter(holders.values()))[0]}
    # The first host that needs the key creates it. Servers come before clients.
    source = next(name for name in [*now.cluster["listen"], *lacking] if name in lacking)
    return {**transfer, "source": source, "random_bytes": KEY_BYTES[key]}


def plan(now: Situation) -> Json:
    """Returns the decisions for an operation that has no `problems`."""
    transfers = [_key_transfer(now, key) for key in KEY_PATHS]
    methods = {server["auth"] for server in now.servers.values()}
    return {
        "creates_cluster": not now.exists,
        "enables_munge": now.cluster["auth"] == "munge" and "none" in methods,
        "identities": {name: server["identity"] for name, server in now.servers.items()},
        "running": [name for name, server in now.servers.items() if server["running"]],
        "transfers": [transfer for transfer in transfers if transfer],
    }
