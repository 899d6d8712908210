"""The wheels and the Debian package in dist/ work on Debian without a compiler, and the units run under systemd."""

import re
import shlex

import pytest

from dev.harness.paths import ROOT
from tests.compat.kubernetes.box import Box, read_commands
from tests.support.pages.steps import steps

pytestmark = pytest.mark.timeout(1800)
UNITS = "quiesce-node quiesce-coordinator quiesce-web"


def test_wheels_pass_the_tutorial(host: Box) -> None:
    assert not host.succeeds("command -v cargo rustc cc")
    install = read_commands("install.md", "Install the wheels")[0]
    host.control("online", "bash", "-ec", f"cd /project\n{install}")
    host.run("ln -s /project/examples .")
    output = statement = ""
    for number, step in enumerate(steps((ROOT / "docs" / "tutorial.md").read_text())):
        if step.language == "directive":
            # The first cluster need not stop, because the restored one has other ports.
            if step.text.startswith("let: STATEMENT "):
                statement = re.findall(step.text.split(" ", 2)[2], output, re.MULTILINE)[-1]
        elif step.language == "python":
            output = host.run(f"python3 -c {shlex.quote(step.text)}")
        elif step.text.startswith("quiesce up"):
            host.run(f"setsid --fork {step.text} >up-{number}.log 2>&1")
            host.wait_for(f"grep 'is ready' up-{number}.log")
            output = host.run(f"cat up-{number}.log")
        else:
            if step.text == "quiesce status":
                host.wait_for("quiesce status | grep 'Recovery window: .* to '")
            output = host.run(f"bash -c {shlex.quote(step.text.replace('STATEMENT', statement))} 2>&1")
        assert not step.missing(output), output


def check_serves_and_backs_up(host: Box) -> None:
    host.wait_for("quiesce console --database shop -c 'SELECT name FROM Item' | grep Ada")
    host.wait_for("quiesce policies")
    # 2480 is the default port of `quiesce web`.
    host.wait_for("curl --silent --fail --output /dev/null http://127.0.0.1:2480/")
    host.run("quiesce backup")


def test_package_installs_restarts_upgrades_and_is_removed(host: Box) -> None:
    host.run("apt-get install --yes /project/dist/quiesce_*.deb")
    assert not host.succeeds(f"systemctl is-active {UNITS}")
    host.run(f"""
        quiesce init shop --host 127.0.0.1 --repository /var/lib/quiesce-repository
        cp -a shop/127.0.0.1/. /etc/quiesce/
        chown -R quiesce:quiesce /etc/quiesce /var/lib/quiesce-repository
        systemctl enable --now {UNITS}
        quiesce console -c "CREATE DATABASE shop; CREATE CLASS Item; INSERT INTO Item SET name = 'Ada'"
    """)
    check_serves_and_backs_up(host)
    # A drill starts a node inside the sandbox of the coordinator's unit.
    host.run("quiesce drill")

    host.run("systemctl kill --signal KILL --kill-whom main quiesce-node")
    host.wait_for("systemctl show --property NRestarts quiesce-node | grep =1")
    check_serves_and_backs_up(host)

    list_processes = f"systemctl show --property MainPID {UNITS}"
    old_processes = host.run(list_processes)
    upgrade_output = host.run("""
        dpkg-deb --raw-extract /project/dist/quiesce_*.deb next
        sed -i '/^Version:/s/$/+next/' next/DEBIAN/control
        dpkg-deb -Znone --build next next.deb
        apt-get install --yes ./next.deb
    """)
    assert host.run(list_processes) == old_processes
    [advice] = [line for line in upgrade_output.splitlines() if "systemctl try-restart" in line]
    host.run(advice)
    assert set(host.run(list_processes).split()).isdisjoint(old_processes.split())
    check_serves_and_backs_up(host)

    host.run("apt-get remove --yes quiesce")
    assert not host.succeeds(f"systemctl is-active {UNITS}")
    host.run("test ! -e /opt/quiesce; ls /var/lib/quiesce/node/identity.json /etc/quiesce/repository.key")
    host.run("apt-get purge --yes quiesce")
    host.run("test ! -e /var/lib/quiesce; test ! -e /etc/quiesce; ls /var/lib/quiesce-repository/format.json")
