"""Writes the acceptance report from the hosts' variables named `bb_result_*`."""

from __future__ import annotations

from pathlib import Path

from ..plugin_utils import acceptance
from ..plugin_utils.action import Action, Json
from ..plugin_utils.variables import plain


class ActionModule(Action):
    def act(self, arguments: Json, variables: Json) -> Json:
        plan = plain(variables["bb_accept"])
        outputs = {}
        for name in plan["hosts"]:
            host = variables["hostvars"][name]
            outputs[name] = [plain(host[key]) for key in host if key.startswith("bb_result_")]
        text, problems = acceptance.report(plan, outputs, variables["ansible_play_hosts"])
        Path(plan["report"]).write_text(text, encoding="utf-8")
        return {"changed": True, "problems": problems}
