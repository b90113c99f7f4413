"""Runs systemctl, bbd and bbadm for a module. Modules run on Python 3.6 and later."""

import json
import os
import time
from typing import Any, Callable, Dict, List, NamedTuple, Optional, Sequence

from ansible.module_utils.basic import AnsibleModule

CONFIG = "/etc/burstbay/bb.conf"
SERVER_KEY_FILE = "/etc/burstbay/server.pub"
HEADER = "# Managed by Ansible. Change the inventory instead of this file.\n"
SERVER_UNIT = "bbd.service"
# The variable through which a running server shows the settings that it was started with.
SETTINGS_VARIABLE = "BURSTBAY_SETTINGS_DIGEST"
POLL_SECONDS = 0.5

Json = Dict[str, Any]


class HostError(Exception):
    """A failure whose text is the task's message."""


class Output(NamedTuple):
    status: int
    stdout: str
    stderr: str


class Host:
    """The machine on which a module runs."""

    def __init__(self, module: AnsibleModule) -> None:
        self.module = module
        self.params: Json = module.params
        self.check_mode: bool = module.check_mode

    def find(self, program: str) -> Optional[str]:
        """Prefers the packaged program to one from an earlier installation in /usr/local."""
        packaged = f"/usr/bin/{program}"
        found: Optional[str] = self.module.get_bin_path(program, opt_dirs=["/usr/local/bin"])
        return packaged if os.path.exists(packaged) else found

    def attempt(self, program: str, *arguments: str) -> Output:
        """Runs a program without a shell, and returns its result."""
        path = self.find(program)
        if path is None:
            raise HostError(f"{program} is not installed on this host")
        # An ime.conf would otherwise take precedence over bb.conf.
        environment = {
            "IM_CLIENT_CFG_FILE": CONFIG,
            "LC_ALL": "C",
            "DEBIAN_FRONTEND": "noninteractive",
        }
        return Output(
            *self.module.run_command(
                [path, *arguments], environ_update=environment, expand_user_and_vars=False
            )
        )

    def run(self, program: str, *arguments: str) -> str:
        """Runs a program that must succeed, and returns its standard output."""
        output = self.attempt(program, *arguments)
        if output.status != 0:
            command = " ".join([program, *arguments])
            last_lines = "\n".join(output.stdout.splitlines()[-10:])
            text = f"{output.stderr.strip()}\n{last_lines}".strip()
            raise HostError(f"`{command}` exited with status {output.status}: {text}")
        return output.stdout

    def unit(self, name: str) -> Dict[str, str]:
        """Returns the properties of a systemd unit, which need not exist."""
        lines = self.run("systemctl", "show", "--", name).splitlines()
        return dict(line.split("=", 1) for line in lines if "=" in line)

    def journal(self, name: str) -> str:
        """Returns the last lines of a unit's log."""
        return self.attempt("journalctl", "--unit", name, "--lines=15", "--output=cat").stdout

    def enable(self, name: str, unit: Dict[str, str]) -> bool:
        """Makes systemd read the unit's files, and start it at boot. Returns True on a change."""
        is_stale = unit["NeedDaemonReload"] == "yes"
        is_disabled = unit.get("UnitFileState") != "enabled"
        if is_stale and not self.check_mode:
            self.run("systemctl", "daemon-reload")
        if is_disabled and not self.check_mode:
            self.run("systemctl", "enable", "--", name)
        return is_disabled


def is_running(unit: Dict[str, str]) -> bool:
    """A server that waits for a quorum is still activating, and counts as running."""
    return unit["ActiveState"] in ("active", "activating", "reloading")


class Cluster:
    """The cluster, as `bbadm` on this host sees it."""

    def __init__(self, host: Host, servers: Sequence[str], timeout: int) -> None:
        self.host = host
        self.timeout = timeout
        self.servers = ",".join(servers)

    def bbadm(self, *arguments: str) -> str:
        """Runs a command of bbadm that must succeed."""
        timeout = str(self.timeout)
        return self.host.run("bbadm", "--server", self.servers, "--timeout", timeout, *arguments)

    def status(self) -> Json:
        """Returns the status. If no server replies, it has no nodes and the reason as problem."""
        output = self.host.attempt("bbadm", "--server", self.servers, "--json", "cluster", "status")
        if output.status not in (0, 3, 4):
            return {"health": None, "nodes": [], "problems": [output.stderr.strip()]}
        status: Json = json.loads(output.stdout)
        return status

    def wait(self, goal: str, is_reached: Callable[[Json], bool]) -> Json:
        """Polls the status until it satisfies `is_reached`, and returns it."""
        deadline = time.monotonic() + self.timeout
        while True:
            status = self.status()
            if is_reached(status):
                return status
            if time.monotonic() > deadline:
                problems = "; ".join(status["problems"])
                raise HostError(f"timed out after {self.timeout} s waiting for {goal}: {problems}")
            time.sleep(POLL_SECONDS)


def members_at(status: Json, address: str) -> List[Json]:
    """Returns the nodes with this address that have not left, oldest first."""
    nodes = [n for n in status["nodes"] if n["address"] == address and n["state"] != "left"]
    return sorted(nodes, key=lambda node: int(node["node"]))


# The options of every module that talks to the cluster from one of its servers.
NODE_OPTIONS: Json = {
    "node": {
        "type": "dict",
        "required": True,
        "options": {
            "listen": {"type": "str", "required": True},
            "servers": {"type": "list", "elements": "str", "required": True},
            "timeout": {"type": "int", "required": True},
        },
    },
}


def cluster_of(host: Host) -> Cluster:
    """Returns the cluster that a module's NODE_OPTIONS name."""
    return Cluster(host, host.params["node"]["servers"], host.params["node"]["timeout"])


def run_module(options: Json, action: Callable[[Host], Json]) -> None:
    """Runs `action` as an Ansible module that supports check mode."""
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    try:
        result = action(Host(module))
    except (HostError, OSError) as error:
        module.fail_json(msg=str(error))
    else:
        module.exit_json(**result)
