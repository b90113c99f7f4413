"""Returns the `content` of server.pub, which is empty if the hosts must have no pin."""

from __future__ import annotations

from ..plugin_utils import planning
from ..plugin_utils.action import Action, Json
from ..plugin_utils.variables import plain


class ActionModule(Action):
    def act(self, arguments: Json, variables: Json) -> Json:
        cluster = plain(arguments["cluster"])
        # The survey precedes all installations, so a server's later report replaces it.
        identities = plain(arguments["surveyed"])
        for name in cluster["listen"]:
            report = variables["hostvars"][name].get("bb_identity", {})
            if "identity" in report:
                identities[name] = plain(report["identity"])
        try:
            key = planning.server_key(cluster, identities)
        except ValueError as error:
            # Check mode has installed no programs and no cluster key.
            if self._task.check_mode:
                return {"content": ""}
            return {"failed": True, "msg": str(error)}
        return {"content": f"{key}\n" if key else ""}
