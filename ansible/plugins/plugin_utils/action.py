"""The base of this collection's actions."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ansible.plugins.action import ActionBase

Json = dict[str, Any]


class Action(ActionBase):  # type: ignore[misc]
    """An action that runs on the controller, and supports check mode."""

    _requires_connection = False

    def run(self, tmp: None = None, task_vars: Json | None = None) -> Json:
        super().run(tmp, task_vars)
        try:
            return {"changed": False, **self.act(self._task.args, task_vars or {})}
        finally:
            self._remove_tmp_path(self._connection._shell.tmpdir)

    def act(self, arguments: Json, variables: Json) -> Json:
        raise NotImplementedError

    def call(self, module: str, arguments: Json, variables: Json) -> Json:
        """Runs one of this collection's modules on the host."""
        name = f"burstbay.deploy.{module}"
        return dict(self._execute_module(name, module_args=arguments, task_vars=variables))

    def read(self, path: str) -> bytes:
        """Reads a file on the controller, which Ansible Vault may have encrypted."""
        decrypted = self._loader.get_real_file(path)
        try:
            return Path(decrypted).read_bytes()
        finally:
            self._loader.cleanup_tmp_file(decrypted)


def refusal(title: str, problems: Sequence[str]) -> Json:
    """A failed result. Ansible prints a list with one line for each element."""
    return {"failed": True, "msg": f"{title} Nothing was changed.", "problems": list(problems)}
