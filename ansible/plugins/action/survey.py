"""Runs the module of this name, and compares the host's clock with the controller's."""

from __future__ import annotations

import time

from ..plugin_utils.action import Action, Json


class ActionModule(Action):
    _requires_connection = True

    def act(self, arguments: Json, variables: Json) -> Json:
        result = self.call("survey", arguments, variables)
        if "time" in result:
            result["clock_offset"] = result.pop("time") - time.time()
        return result
