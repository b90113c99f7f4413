"""Makes the cluster's QoS rules equal to the given ones. Those of jobs and of users stay."""

import json
import os
import pwd
from typing import Dict, List, Optional, Tuple

from ..module_utils.host import NODE_OPTIONS, Host, HostError, Json, cluster_of, run_module

VALUES = ("bandwidth", "operations", "network", "bfs_bandwidth", "weight")
Key = Tuple[str, Optional[str]]


def _key_of_wanted(rule: Json, bfs_path: str) -> Key:
    scope, name = rule["scope"], rule["name"]
    if scope == "user":
        try:
            name = str(pwd.getpwnam(name).pw_uid)
        except KeyError:
            if not name.isdigit():
                raise HostError(f"burstbay_qos_rules: there is no user '{name}'") from None
    elif scope == "path":
        root = os.path.realpath(bfs_path)
        is_full = (name + "/").startswith(bfs_path + "/")
        real = os.path.realpath(name if is_full else root + name)
        if not os.path.isdir(real) or not (real + "/").startswith(root + "/"):
            raise HostError(f"burstbay_qos_rules: {name} is not a directory in {bfs_path}")
        name = real[len(root) :] or "/"
    return scope, name


def _subject(key: Key) -> str:
    scope, name = key
    prefix = "bb:" if scope == "path" else ""
    return f"--{scope}" if name is None else f"--{scope}={prefix}{name}"


def _values(rule: Json) -> List[str]:
    words = {None: "none", -1: "unlimited"}
    return [f"--{key.replace('_', '-')}={words.get(rule[key], rule[key])}" for key in VALUES]


def apply(host: Host) -> Json:
    cluster = cluster_of(host)
    current: Dict[Key, Json] = {
        (rule["scope"], rule["name"] if rule["uid"] is None else str(rule["uid"])): rule
        for rule in json.loads(cluster.bbadm("--json", "qos", "list"))["rules"]
        if rule["owner"] is None
    }
    # Every name is resolved before the first change.
    wanted: Dict[Key, Json] = {}
    for rule in host.params["rules"]:
        key = _key_of_wanted(rule, host.params["bfs_path"])
        if wanted.setdefault(key, rule) is not rule:
            raise HostError(f"burstbay_qos_rules: two rules are for {_subject(key)}")
    commands = [
        ["set", _subject(key), "--expires=never", *_values(rule)]
        for key, rule in wanted.items()
        if any(current.get(key, {}).get(name) != rule.get(name) for name in (*VALUES, "expires_ns"))
    ]
    unlisted = [key for key in current if key not in wanted and key[0] != "job"]
    commands += [["remove", _subject(key)] for key in unlisted]
    if not host.check_mode:
        for command in commands:
            cluster.bbadm("qos", *command)
    return {"changed": bool(commands), "rules": [" ".join(command[:2]) for command in commands]}


if __name__ == "__main__":
    OPTIONS = {
        "rules": {"type": "list", "elements": "dict", "required": True},
        "bfs_path": {"type": "str", "required": True},
    }
    run_module({**NODE_OPTIONS, **OPTIONS}, apply)
