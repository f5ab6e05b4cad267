"""The life of the Debian package. systemd does not run here, so a script records what it is asked."""

import pytest
from roots import X86_64, Root, manual

pytestmark = pytest.mark.parametrize("platform", [X86_64], ids=["x86_64"], indirect=True)

INSTALL = "apt-get install --yes ./zmesh_*_amd64.deb"
# Starts the node with the user, environment and command of the installed unit.
SERVE = """
unit() { sed -n "s/^$1=//p" /usr/lib/systemd/system/zmesh.service; }
user="setpriv --reuid $(unit User) --regid $(unit User) --clear-groups"
coproc { exec $user env --chdir / $(unit Environment) $(unit ExecStart); }
pid=$!; read -r _ <&"${COPROC[0]}"
export ZMESH_DATA_DIR=/var/lib/zmesh ZMESH_TIMEOUT=30s
"""
SYSTEMCTL = """#!/bin/sh
case "$*" in
  *enable*|*preset*) exec /bin/systemctl --root / $(echo "$@" | sed 's/--now//') ;;
esac
echo "$@" >>/systemctl.log
"""


@pytest.fixture
def machine(debian: Root) -> Root:
    """Looks to the package as if systemd were running."""
    # dpkg's scripts find /usr/sbin first. Containers forbid all services through policy-rc.d.
    debian.shell("mkdir -p /run/systemd/system; rm -f /usr/sbin/policy-rc.d; touch /systemctl.log")
    (debian.path / "usr/sbin/systemctl").write_text(SYSTEMCTL)
    (debian.path / "usr/sbin/systemctl").chmod(0o755)
    return debian


def requests(machine: Root) -> set[str]:
    """Returns the verbs that systemctl got since the last call."""
    words = machine.shell("cat /systemctl.log; : >/systemctl.log").split()
    return {word for word in words if not word.startswith(("-", "zmesh"))}


def test_node_starts_only_when_asked_and_its_data_outlives_the_package(machine: Root) -> None:
    assert "the service is not started" in machine.shell(INSTALL)
    assert requests(machine) == {"daemon-reload"}
    assert machine.shell("systemctl is-enabled zmesh", status=1) == "disabled\n"
    assert machine.shell("stat -c '%U %a' /var/lib/zmesh; dpkg --verify zmesh") == "zmesh 700\n"

    machine.shell(manual("Debian and Ubuntu")[1])
    machine.shell(f"{SERVE}zmesh kv set colour green; kill $pid; wait $pid")
    machine.shell("echo '# mine' >>/etc/zmesh/zmesh.toml; echo A=secret >/etc/zmesh/zmesh.env")

    upgrade = """dpkg-deb --raw-extract zmesh_*_amd64.deb next
        sed -i '/^Version/s/-1$/-2/' next/DEBIAN/control
        dpkg-deb -Znone --build next next.deb
        apt-get install --yes ./next.deb"""
    assert "Restart one member at a time" in machine.shell(upgrade)
    assert requests(machine) == {"daemon-reload"}
    assert machine.shell("systemctl is-enabled zmesh; tail -n 1 /etc/zmesh/zmesh.toml") == "enabled\n# mine\n"

    machine.shell("apt-get remove --yes zmesh; test ! -e /usr/bin/zmesh -a -e /etc/zmesh/zmesh.toml")
    assert requests(machine) == {"daemon-reload", "stop"}
    printed = machine.shell("apt-get purge --yes zmesh; test ! -e /etc/zmesh/zmesh.toml")
    assert "kept /var/lib/zmesh" in printed and "kept /etc/zmesh/zmesh.env" in printed
    assert not machine.shell("find /etc/systemd -name 'zmesh*'")

    machine.shell(INSTALL)
    assert "green" in machine.shell(f"{SERVE}zmesh kv get colour; kill $pid; wait $pid")


def test_purge_of_an_unused_package_leaves_no_files(machine: Root) -> None:
    assert "kept" not in machine.shell(f"{INSTALL}; apt-get purge --yes zmesh")
    assert not machine.shell("find /etc /usr /var/lib -name '*zmesh*'")


def test_package_keeps_an_existing_user(machine: Root) -> None:
    machine.shell(f"useradd --system --uid 770 zmesh; {INSTALL}")
    assert machine.shell("stat -c %u /var/lib/zmesh") == "770\n"
