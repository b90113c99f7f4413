"""The site's slurm.conf survives the role."""

import pytest

from plugins.module_utils.slurm import edited, with_admire, with_own_memlock

SITE = "ClusterName=a\n#Prolog=/old\nTaskProlog=/t\nlicenses=matlab:4,bb:1 # ours\nNodeName=n"


def test_settings_are_added_once_and_the_rest_is_kept() -> None:
    lua = edited(SITE, "", "lua", "/s", {"bb": 9, "bb2": 2})
    licences = "Licenses=matlab:4,bb:9,bb2:2"
    expected = SITE.replace("licenses=matlab:4,bb:1", licences)
    assert lua == f"{expected}\nBurstBufferType=burst_buffer/lua\n"
    assert edited(lua, "", "lua", "/s", {"bb": 9}) == lua
    prolog = edited(lua, "", "prolog", "/s", {})
    assert prolog == f"{expected}\nProlog=/s/prolog.sh\nEpilog=/s/epilog.sh\n"
    assert edited(prolog, "", "lua", "/s", {}) == lua


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ([], ["Except=MEMLOCK"]),
        (["Except=CORE"], ["Except=CORE,MEMLOCK"]),
        (["Except=NONE"], ["Except=MEMLOCK"]),
        (["Except=ALL"], ["Except=ALL"]),
        (["=ALL"], ["=ALL", "Except=MEMLOCK"]),
        (["=CORE,RLIMIT_MEMLOCK"], ["=CORE"]),
        (["=MEMLOCK"], ["=NONE"]),
    ],
)
def test_only_the_memlock_limit_stops_propagating(old: list[str], new: list[str]) -> None:
    def conf(endings: list[str]) -> str:
        return SITE + "\n" + "".join(f"PropagateResourceLimits{each}\n" for each in endings)

    assert with_own_memlock(conf(old), "") == conf(new)
    assert with_own_memlock(conf(new), "") == conf(new)
    assert with_own_memlock(SITE, conf(new)) == SITE


def test_settings_in_an_included_file_count() -> None:
    included = "BurstBufferType=burst_buffer/lua\nLicenses=bb:9\n"
    assert edited("ClusterName=a", included, "lua", "/s", {"bb": 9}) == "ClusterName=a"


@pytest.mark.parametrize(
    ("text", "included", "message"),
    [
        ("Epilog=/site.sh\n", "", "Epilog is already /site.sh"),
        ("", "prolog = /site.sh\n", "Prolog is already /site.sh"),
        ("", "Licenses=matlab:4\n", "Licenses is in an included file"),
        ("ClusterName=a Licenses=matlab:4\n", "", "shares its line"),
    ],
)
def test_setting_of_the_site_is_not_replaced(text: str, included: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        edited(text, included, "prolog", "/s", {"bb": 9})


def test_hooks_for_admire_come_and_go_and_replace_none_of_the_site() -> None:
    site = "CliFilterPlugins=syslog\n"
    hooks = "TaskProlog=/s/task-prolog.sh\nTaskEpilog=/s/task-epilog.sh\n"
    added = with_admire(site, "", "/s", True, True)
    assert added == "CliFilterPlugins=syslog,lua\n" + hooks
    assert with_admire(added, "", "/s", True, True) == added
    assert with_admire(added, "", "/s", False, False) == site
    own = SITE + "\nCliFilterPlugins=lua"
    assert with_admire(own, "", "/s", False, None) == own
    with pytest.raises(ValueError, match="TaskProlog is already /t"):
        with_admire(SITE, "", "/s", True, None)
