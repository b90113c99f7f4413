"""Adds the job `burstbay` and its alert rules to a Prometheus configuration, and keeps the rest."""

import json
import re

from ..module_utils import atomic
from ..module_utils.host import Host, HostError, Json, run_module
from ..module_utils.prometheus import with_entry

OPTIONS: Json = {
    "config": {"type": "str", "required": True},
    "rules": {"type": "str", "required": True},
    "targets": {"type": "str", "required": True},
    "interval_seconds": {"type": "int", "required": True},
    # The file with the servers' token. It is empty if they need none.
    "credentials": {"type": "str", "required": True, "no_log": False},
    # Without this, the site maintains the job, and the module only checks it.
    "edit": {"type": "bool", "required": True},
}


def with_job(text: str, params: Json) -> str:
    job = [
        "- job_name: burstbay",
        f"  scrape_interval: {params['interval_seconds']}s",
        f"  scrape_timeout: {min(params['interval_seconds'], 10)}s",
        "  file_sd_configs:",
        f"    - files: [{json.dumps(params['targets'], ensure_ascii=False)}]",
    ]
    if params["credentials"]:
        path = json.dumps(params["credentials"], ensure_ascii=False)
        job += ["  authorization:", f"    credentials_file: {path}"]
    text = with_entry(text, "rule_files", [f"- {json.dumps(params['rules'], ensure_ascii=False)}"])
    return with_entry(text, "scrape_configs", job)


def check_own_job(host: Host, text: str) -> None:
    credentials = host.params["credentials"]
    # Prometheus also accepts a path that is relative to its configuration.
    if not credentials or "burstbay/token" in text:
        return
    step = f"`authorization: {{credentials_file: {credentials}}}`"
    if re.search(r"""(?m)^[^#\n]*job_name["']?\s*:\s*["']?burstbay\b""", text):
        raise HostError(
            f"the servers' metrics need a token. Add {step} to the job burstbay in "
            f"{host.params['config']}, reload Prometheus, and run the playbook again"
        )
    host.module.warn(f"{host.params['config']} has no job burstbay; that job needs {step}")


def apply(host: Host) -> Json:
    path = host.params["config"]
    old = atomic.read(path)
    if not host.params["edit"]:
        check_own_job(host, old or "")
        return {"changed": False}
    if old is None and not host.check_mode:
        raise HostError(f"{path} does not exist; correct burstbay_prometheus_config")
    try:
        new = with_job(old or "", host.params)
    except ValueError as error:
        advice = "add the job by hand, and set burstbay_prometheus_edit to false"
        raise HostError(f"{path} cannot be edited: {error}; {advice}") from error
    if new == old:
        return {"changed": False}
    if not host.check_mode:
        atomic.replace(host, path, new, ["promtool", "check", "config"])
    # The lines around the job could contain the site's passwords, so the diff has only the job.
    return {"changed": True, "diff": {"prepared": with_job("", host.params)}}


if __name__ == "__main__":
    run_module(OPTIONS, apply)
