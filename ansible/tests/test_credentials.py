"""The modules that handle the public key and the token, with scripts in place of the programs."""

import os
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from plugins.module_utils import programs
from plugins.module_utils.host import Host, HostError
from plugins.modules import files, monitoring_token, prometheus_job, survey, token_file

BUILT = Path(os.environ.get("BB_TEST_BBD", Path(__file__).parents[2] / "target/debug/bbd")).parent
OLD_BBD = "echo run format check"
NEW_BBD = 'case $1$3 in --help) echo run public-key ;; *) echo "the $3" ;; esac'
BROKEN_BBD = "case $1 in --help) echo public-key ;; *) echo no cluster key >&2; exit 2 ;; esac"


class ScriptedHost(Host):
    """Has only the programs in one directory."""

    def __init__(self, directory: Path, *, check_mode: bool = False, **params: Any) -> None:
        module = Mock(params=params, check_mode=check_mode, atomic_move=os.replace)
        module.run_command = self.run_command
        super().__init__(module)
        self.directory = directory

    def install(self, **scripts: str) -> "ScriptedHost":
        for name, script in scripts.items():
            (self.directory / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.directory / name).chmod(0o755)
        return self

    def find(self, program: str) -> str | None:
        path = self.directory / program
        return str(path) if path.exists() else None

    @staticmethod
    def run_command(command: list[str], **options: Any) -> tuple[int, str, str]:
        environment = {**os.environ, **options["environ_update"]}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout, done.stderr


def test_built_server_counts_as_new() -> None:
    assert not programs.is_bbd_old(ScriptedHost(BUILT))


@pytest.mark.parametrize(
    ("bbd", "expected"),
    [
        (OLD_BBD, (True, None, None)),
        (NEW_BBD, (False, "the public-key", None)),
        (BROKEN_BBD, (False, None, "no cluster key")),
    ],
)
def test_identity_of_a_stopped_server(bbd: str, expected: tuple[Any, ...], tmp_path: Path) -> None:
    host = ScriptedHost(tmp_path).install(bbd=bbd, systemctl="echo MainPID=0")
    found = programs.server_identity(host)
    assert (found["is_old"], found["public_key"], found["problem"]) == expected


def test_server_is_old_until_it_restarts(tmp_path: Path) -> None:
    program = tmp_path / "bbd"
    program.write_bytes(Path("/bin/sleep").read_bytes())
    program.chmod(0o755)
    with subprocess.Popen([program, "600"]) as process:
        try:
            program.unlink()
            host = ScriptedHost(tmp_path)
            host.install(bbd=NEW_BBD, systemctl=f"echo MainPID={process.pid}")
            assert programs.server_identity(host)["is_old"]
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("bbd", "key"), [(OLD_BBD, "is_old"), (NEW_BBD, "token"), (BROKEN_BBD, "problem")]
)
def test_token_or_the_reason_for_none(bbd: str, key: str, tmp_path: Path) -> None:
    assert set(monitoring_token.derive(ScriptedHost(tmp_path).install(bbd=bbd))) == {"changed", key}


def test_token_file_is_private_and_follows_the_token(tmp_path: Path) -> None:
    path = tmp_path / "burstbay/token"

    def changes(token: str | None, **options: Any) -> bool:
        params = {"path": str(path), "token": token, "service": "p", "owner": None, **options}
        host = ScriptedHost(tmp_path, **params).install(systemctl=f"echo User={os.getuid()}")
        return bool(token_file.write(host)["changed"])

    assert (changes(None), changes("one", check_mode=True), path.exists()) == (False, True, False)
    assert [changes("one"), changes("one"), changes("two"), changes(None)] == [1, 0, 1, 0]
    path.chmod(0o644)
    assert changes(None)
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("two\n", 0o600)
    with pytest.raises(HostError, match="set burstbay_prometheus_user"):
        changes("two", owner="no such user")


@pytest.mark.parametrize("credentials", ["", "/p/burstbay/token"])
def test_job_names_the_token_file_if_there_is_one(credentials: str) -> None:
    params = {"rules": "r", "targets": "t", "interval_seconds": 5, "credentials": credentials}
    [job] = yaml.safe_load(prometheus_job.with_job("", params))["scrape_configs"]
    assert job.get("authorization") == ({"credentials_file": credentials} if credentials else None)


def test_sites_own_job_must_have_the_token(tmp_path: Path) -> None:
    config = tmp_path / "prometheus.yml"
    host = ScriptedHost(tmp_path, config=str(config), credentials="/p/burstbay/token", edit=False)
    job = "scrape_configs:\n- job_name: 'burstbay'\n"
    config.write_text(job)
    with pytest.raises(HostError, match="credentials_file: /p/burstbay/token"):
        prometheus_job.apply(host)
    config.write_text(job + "  authorization: {credentials_file: burstbay/token}\n")
    assert prometheus_job.apply(host) == {"changed": False}
    host.module.warn.assert_not_called()
    config.write_text("scrape_config_files: [jobs.yml]\n")
    prometheus_job.apply(host)
    host.module.warn.assert_called_once()


def test_public_file_becomes_readable(tmp_path: Path) -> None:
    path = tmp_path / "bb.conf"
    path.write_text("text")
    path.chmod(0o600)
    file = {"path": str(path), "content": "text", "validate": [], "public": True}
    host = ScriptedHost(tmp_path, directories=[], files=[file])
    assert [files.apply(host)["changed"], files.apply(host)["changed"]] == [True, False]
    assert path.stat().st_mode & 0o777 == 0o644


def test_public_file_without_content_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "server.pub"
    path.write_text("key")
    file = {"path": str(path), "content": "", "validate": [], "public": True}
    host = ScriptedHost(tmp_path, directories=[], files=[file])
    assert [files.apply(host)["changed"], files.apply(host)["changed"]] == [True, False]
    assert not path.exists()


def test_setting_is_read_only_from_its_table() -> None:
    config = "[auth] # [x]\n# method = 'key'\n\nmethod = 'Munge'\n[client]\nencryption = \"off\"\n"
    assert survey.setting(config, "auth", "method") == "munge"
    assert survey.setting(config, "auth", "encryption") is None
    assert survey.setting(config, "client", "encryption") == "off"
