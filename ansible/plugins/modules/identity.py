"""Reports the public key of a server. Changes nothing."""

from ..module_utils.host import run_module
from ..module_utils.programs import server_identity

if __name__ == "__main__":
    run_module({}, lambda host: {"changed": False, "identity": server_identity(host)})
