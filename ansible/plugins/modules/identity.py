"""Reports the public key of a server, which need not have its bb.conf yet. Changes nothing."""

import tempfile

from ..module_utils.host import Host, Json, run_module
from ..module_utils.programs import server_identity

# The text of the server's bb.conf.
OPTIONS: Json = {"config": {"type": "str", "required": True}}


def identify(host: Host) -> Json:
    with tempfile.NamedTemporaryFile() as config:
        config.write(host.params["config"].encode())
        config.flush()
        return {"changed": False, "identity": server_identity(host, config.name)}


if __name__ == "__main__":
    run_module(OPTIONS, identify)
