"""Writes the token into a file that only the user of Prometheus can read."""

import os
import pwd
import stat

from ..module_utils import atomic
from ..module_utils.host import Host, HostError, Json, run_module

OPTIONS: Json = {
    "path": {"type": "str", "required": True},
    # Without it, an existing file keeps its content.
    "token": {"type": "str", "no_log": True},
    "service": {"type": "str", "required": True},
    # A name or a number. The default is the user of the service.
    "owner": {"type": "str"},
}
MODE = 0o600


def owner_uid(host: Host) -> int:
    owner = host.params["owner"] or host.unit(host.params["service"]).get("User") or "root"
    try:
        return int(owner) if owner.isdigit() else pwd.getpwnam(owner).pw_uid
    except KeyError:
        raise HostError(f"this host has no user {owner}; set burstbay_prometheus_user") from None


def write(host: Host) -> Json:
    path, token = host.params["path"], host.params["token"]
    old = atomic.read(path)
    new = f"{token}\n" if token else old
    if new is None:
        return {"changed": False, "exists": False}
    uid = owner_uid(host)
    changed = new != old
    if not changed:
        status = os.stat(path)
        changed = (status.st_uid, stat.S_IMODE(status.st_mode)) != (uid, MODE)
    if changed and not host.check_mode:
        atomic.make_directory(os.path.dirname(path))
        with atomic.temporary_beside(path, new.encode()) as name:
            os.chown(name, uid, -1)
            os.replace(name, path)
    return {"changed": changed, "exists": True}


if __name__ == "__main__":
    run_module(OPTIONS, write)
