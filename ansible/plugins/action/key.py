"""Runs the module of this name. With `file`, the key comes from that file on the controller."""

from __future__ import annotations

import base64

from ..plugin_utils.action import Action, Json


class ActionModule(Action):
    _requires_connection = True

    def act(self, arguments: Json, variables: Json) -> Json:
        arguments = dict(arguments)
        if "file" in arguments:
            arguments["content"] = base64.b64encode(self.read(arguments.pop("file"))).decode()
        return self.call("key", arguments, variables)
