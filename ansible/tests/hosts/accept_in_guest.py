"""Runs the NVMe and verbs tasks of the playbook accept in the QEMU guest, with one server.

The guest has no systemd and no Ansible, so this calls the tasks' functions. The argument is the
directory of the built programs.
"""

# The stand-in for Ansible must precede the imports that need it.
# ruff: noqa: E402

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

sys.modules["ansible.module_utils.basic"] = Mock()

from plugins.module_utils.accept import machine
from plugins.module_utils.host import CONFIG, Host, Json
from plugins.module_utils.quoting import toml_table
from plugins.modules.accept import accept

# Outside the guest, this fails before anything is changed.
LOG, DEVICE = ({"pci": pci, "driver": "vfio"} for pci in os.environ["BB_GUEST_NVME"].split(",")[:2])
RAILS = ["10.71.0.1", "10.72.0.1"]
LISTEN = "127.0.0.1:7400"
NODE = {"listen": LISTEN, "servers": [LISTEN], "timeout": 120}
RUN = {"name": "accept", "bytes": 16 << 20, "local": "/tmp", "rails": RAILS, "timeout": 120}


def run_command(command: list[str], **_: Any) -> tuple[int, str, str]:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout, done.stderr


def task(name: str, **arguments: Any) -> Json:
    module = Mock(params={"task": name, "arguments": arguments}, check_mode=False)
    module.run_command = run_command
    module.get_bin_path = lambda program, **_: shutil.which(program)
    result = accept(Host(module))
    print(name, result, flush=True)
    return result


def verdicts(result: Json) -> list[str]:
    return [row["result"] for row in result["rows"]]


def configure() -> None:
    verbs = {"protocol": "verbs", "trusted": True}
    tables: list[tuple[str, Json]] = [
        ("[node]", {"listen": LISTEN, "buffers": "128MiB", "shards": 1}),
        *(("[[rail]]", {"address": f"{ip}:7500", **verbs}) for ip in RAILS),
        ("[log]", LOG),
        ("[[device]]", DEVICE),
        ("[bfs]", {"path": "/mnt"}),
        # The guest runs no munged. The clients find the key in this table.
        ("[auth]", {"method": "key", "key": str(Path(CONFIG).with_name("cluster.key"))}),
        ("[cluster]", {"geometry": "1+0", "partitions": 4}),
        ("[client]", {"servers": [LISTEN]}),
    ]
    Path(CONFIG).write_text("".join(toml_table(*table) for table in tables))
    disk = os.environ["BB_GUEST_DISK"]
    subprocess.run(["mkfs.ext4", "-q", disk, "256M"], check=True)
    subprocess.run(["mount", disk, "/mnt"], check=True)
    subprocess.run(["bbadm", "device", "setup", "--config", CONFIG], check=True)


def check_hardware() -> None:
    for at, address in enumerate(RAILS):
        rail = {"address": address, "protocol": "verbs", "traffic": "all"}
        link = {**rail, "server": "guest", "port": 18515 + 2 * at}
        listener = task("listen", link=link)
        assert listener["rows"][0]["detail"].startswith(f"rxe{at} ")
        # An emulated rail does not reach its nominal rate.
        [row] = task("measure", link=link, listener=listener)["rows"]
        assert row["rates"]["rail for all"] > 0
    measured = task("devices", log=LOG, data=[DEVICE])["rows"]
    assert measured[0]["rates"]["log write"] > 0
    assert measured[1]["rates"]["device randread"] > 0
    assert measured[2]["result"] == "passed"
    subprocess.run(["bbd", "format"], check=True)
    refused = task("devices", log=LOG, data=[DEVICE])["rows"][:2]
    assert all("is not blank" in row["detail"] for row in refused)


def check_cluster() -> None:
    assert verdicts(task("state", node=NODE, log=LOG, data=[DEVICE])) == ["passed"] * 3
    os.environ["IM_CLIENT_NET_IF"] = "ib0-verbs,ib1-verbs"
    written = task("write", run=RUN, client="guest")
    assert verdicts(written) == ["passed", "passed"]
    for interfaces, path in (
        ("ib0-verbs,ib1-verbs", "passed"),
        ("ib0-verbs", "FAILED"),
        ("lo-tcp", "FAILED"),
    ):
        os.environ["IM_CLIENT_NET_IF"] = interfaces
        read = task("read", run=RUN, writer="guest", digest=written["digest"])
        assert verdicts(read) == ["passed", path]


def main(programs: str) -> None:
    os.environ["PATH"] = f"{programs}:{os.environ['PATH']}"
    os.environ["BB_CONNECT_TIMEOUT"] = "15"
    machine.BENCHMARK = f"{programs}/device"
    # The configuration must not reach the guest's later tests.
    Path(CONFIG).parent.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", Path(CONFIG).parent], check=True)
    assert any("QEMU NVMe Ctrl, firmware" in line for line in task("versions")["versions"])
    configure()
    check_hardware()
    with subprocess.Popen(["bbd", "run"]) as server:
        try:
            check_cluster()
        finally:
            server.kill()


if __name__ == "__main__":
    main(sys.argv[1])
