"""Reports the token of a server's HTTP port. Changes nothing.

The task has `no_log`, which would hide a failure's message, so that is returned as `problem`.
"""

from ..module_utils.host import CONFIG, Host, HostError, Json, run_module
from ..module_utils.programs import is_bbd_old


def derive(host: Host) -> Json:
    try:
        # The installed program counts, so that Prometheus has the token before the restart.
        if is_bbd_old(host):
            return {"changed": False, "is_old": True}
        token = host.run("bbd", "--config", CONFIG, "monitoring-token").strip()
    except HostError as error:
        return {"changed": False, "problem": str(error)}
    return {"changed": False, "token": token}


if __name__ == "__main__":
    run_module({}, derive)
