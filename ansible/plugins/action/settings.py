"""Returns one host's settings with their defaults, and its rendered files."""

from __future__ import annotations

from ..plugin_utils import render
from ..plugin_utils.action import Action, Json
from ..plugin_utils.variables import plain, resolve, roles_of


class ActionModule(Action):
    def act(self, arguments: Json, variables: Json) -> Json:
        name = variables["inventory_hostname"]
        host, _ = resolve(variables["hostvars"][name], roles_of(name, variables["groups"]))
        return render.describe_host(name, host, plain(arguments["cluster"]))
