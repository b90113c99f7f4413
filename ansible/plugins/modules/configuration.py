"""Reports which settings the host's client programs accept. The action of this name calls it."""

from ..module_utils.host import run_module
from ..module_utils.programs import is_client_old

if __name__ == "__main__":
    run_module({}, lambda host: {"changed": False, "is_client_old": is_client_old(host)})
