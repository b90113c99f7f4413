"""Plans the acceptance procedure, or refuses it."""

from __future__ import annotations

import os
import time

from ..plugin_utils import acceptance
from ..plugin_utils.action import Action, Json, refusal
from ..plugin_utils.variables import plain

TITLE = "The acceptance procedure cannot run."


class ActionModule(Action):
    def act(self, arguments: Json, variables: Json) -> Json:
        present = plain(variables["ansible_play_hosts"])
        needed = {*variables["bb_cluster"]["listen"], *variables["ansible_play_hosts_all"]}
        if absent := sorted(needed.difference(present)):
            return refusal(TITLE, [f"{name} is unreachable or left out" for name in absent])
        hosts = {name: plain(variables["hostvars"][name]["bb"]) for name in present}
        name = time.strftime("burstbay-accept-%Y%m%dT%H%M%SZ", time.gmtime())
        try:
            plan = acceptance.plan(hosts, name, creates_cluster=arguments["creates_cluster"])
        except ValueError as error:
            return refusal(TITLE, [str(error)])
        directory = os.path.abspath(plan["reports"])
        if not (os.path.isdir(directory) and os.access(directory, os.W_OK)):
            return refusal(TITLE, [f"cannot write to {directory}; set burstbay_accept_reports"])
        return {**plan, "report": f"{directory}/{name}.md"}
