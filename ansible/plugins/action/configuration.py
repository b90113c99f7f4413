"""Like `settings`, with a table [client] that suits the programs that the host has now."""

from __future__ import annotations

from ..plugin_utils import render
from ..plugin_utils.action import Action, Json
from ..plugin_utils.variables import plain, resolve, roles_of


class ActionModule(Action):
    _requires_connection = True

    def act(self, arguments: Json, variables: Json) -> Json:
        found = self.call("configuration", {}, variables)
        if found.get("failed"):
            return found
        name = variables["inventory_hostname"]
        host, _ = resolve(variables["hostvars"][name], roles_of(name, variables["groups"]))
        trust = render.Trust(plain(arguments["server_key"]) or None, found["is_client_old"])
        return render.describe_host(name, host, plain(arguments["cluster"]), trust)
