"""Runs one task of the acceptance procedure. A failed check does not fail the task."""

from typing import Callable, Dict, Optional

from ..module_utils.accept import copies, fabric, machine, servers
from ..module_utils.accept.results import Results
from ..module_utils.host import Host, Json, run_module

TASKS: Dict[str, Callable[..., Optional[Json]]] = {
    "require_empty": servers.require_empty,
    "versions": machine.versions,
    "listen": fabric.listen,
    "measure": fabric.measure,
    "devices": machine.devices,
    "state": servers.state,
    "idle": servers.idle,
    "write": copies.write,
    "read": copies.read,
    "survive": copies.survive,
    "crash": servers.crash,
    "sync": copies.sync,
    "clean": copies.clean,
}
CHANGING = ("devices", "write", "survive", "crash", "sync", "clean")
OPTIONS: Json = {
    "task": {"type": "str", "required": True, "choices": list(TASKS)},
    # The further parameters of the task's function.
    "arguments": {"type": "dict", "default": {}},
}


def accept(host: Host) -> Json:
    task = host.params["task"]
    if host.check_mode and task != "require_empty":
        return {"changed": False}
    results = Results()
    values = TASKS[task](host, results, **host.params["arguments"]) or {}
    return {"changed": task in CHANGING, "rows": results.rows, **values}


if __name__ == "__main__":
    run_module(OPTIONS, accept)
