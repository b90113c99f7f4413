"""Creates a key file, from given or random bytes. An existing file is never replaced."""

import base64
import os
import pwd

from ..module_utils import atomic
from ..module_utils.host import Host, Json, run_module

OPTIONS: Json = {
    "path": {"type": "str", "required": True},
    "owner": {"type": "str", "required": True},
    # The key in base64. Without it, the key consists of `random_bytes` random bytes.
    "content": {"type": "str", "no_log": True},
    "random_bytes": {"type": "int"},
}


def create(host: Host) -> Json:
    path, content = host.params["path"], host.params["content"]
    if os.path.lexists(path):
        return {"changed": False}
    if host.check_mode:
        return {"changed": True}
    owner = pwd.getpwnam(host.params["owner"])
    directory = os.path.dirname(path)
    if not os.path.isdir(directory):
        atomic.make_directory(directory)
        os.chown(directory, owner.pw_uid, owner.pw_gid)
    key = base64.b64decode(content) if content else os.urandom(host.params["random_bytes"])
    with atomic.temporary_beside(path, key) as name:
        os.chown(name, owner.pw_uid, owner.pw_gid)
        # Unlike a rename, a link fails if the key has appeared meanwhile.
        os.link(name, path)
    return {"changed": True}


if __name__ == "__main__":
    run_module(OPTIONS, create)
