"""Starts or stops a mount's unit. A mount that is in use is never interrupted."""

from ..module_utils.host import Host, HostError, Json, is_running, run_module
from ..module_utils.quoting import unit_instance

OPTIONS: Json = {
    "path": {"type": "str", "required": True},
    "state": {"type": "str", "required": True, "choices": ["mounted", "unmounted"]},
}


def mount(host: Host, name: str) -> bool:
    unit = host.unit(name)
    enabled = host.enable(name, unit)
    if unit["ActiveState"] == "active":
        return enabled
    if not host.check_mode and host.attempt("systemctl", "start", "--", name).status != 0:
        raise HostError(f"{host.params['path']} cannot be mounted:\n{host.journal(name)}")
    return True


def unmount(host: Host, name: str) -> bool:
    unit = host.unit(name)
    if is_running(unit) and not host.check_mode:
        # Stopping the unit would detach the mount from running jobs. umount refuses instead.
        if unit["ActiveState"] == "active":
            host.run("umount", "--no-canonicalize", host.params["path"])
        host.run("systemctl", "stop", "--", name)
    return is_running(unit)


def apply(host: Host) -> Json:
    action = mount if host.params["state"] == "mounted" else unmount
    return {"changed": action(host, f"bbfs@{unit_instance(host.params['path'])}.service")}


if __name__ == "__main__":
    run_module(OPTIONS, apply)
