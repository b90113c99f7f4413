"""Collects the hosts' surveys, and refuses an operation that is not safe."""

from __future__ import annotations

from ..plugin_utils import planning
from ..plugin_utils.action import Action, Json, refusal
from ..plugin_utils.variables import plain


class ActionModule(Action):
    def act(self, arguments: Json, variables: Json) -> Json:
        cluster = plain(arguments["cluster"])
        results = {peer["item"]: peer for peer in plain(arguments["peers"])}
        for name in variables["ansible_play_hosts"]:
            results[name] = plain(variables["hostvars"][name].get("bb_survey", {}))
        surveys = {name: result for name, result in results.items() if "fingerprints" in result}
        selected = plain(variables["ansible_play_hosts_all"])
        now = planning.Situation(
            cluster["operation"], cluster, surveys, selected, cluster["munge_fingerprint"]
        )
        if problems := planning.problems(now):
            return refusal("The hosts are not ready.", problems)
        hidden = [name for name, survey in surveys.items() if survey["has_ime_conf"]]
        if hidden:
            self._display.warning(
                f"{len(hidden)} hosts, such as {hidden[0]}, have /etc/ddn/ime/ime.conf, so "
                "clients take only the security settings from /etc/burstbay/bb.conf"
            )
        return planning.plan(now)
