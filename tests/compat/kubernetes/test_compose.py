"""deploy/compose.yaml on a real Docker engine, with the commands of the guide."""

import pytest

from tests.compat.kubernetes.box import Box, read_commands

pytestmark = pytest.mark.timeout(1800, func_only=True)
# A user namespace cannot raise the hard limit of open files.
PRELUDE = "cd /project; export QUIESCE_OPEN_FILES=$(ulimit -Hn)\n"
COMPOSE = f"{PRELUDE}docker compose -f deploy/compose.yaml"
QUIESCE = f"{COMPOSE} exec -T node-1 quiesce"


def start_docker(box: Box) -> None:
    if not box.succeeds("docker info"):
        # Docker forbids forwarding in its network namespace, which would break the Kubernetes in the same box.
        engine = "ip link set lo up; exec dockerd --data-root /state/docker"
        box.run(f"mkdir -p logs; setsid --fork unshare --net sh -c '{engine}' >logs/docker.log 2>&1")
        box.wait_for("docker info")
    box.run("podman save quiesce | docker load; docker tag localhost/quiesce quiesce")


def test_compose_survives_lost_volumes(cluster_box: Box) -> None:
    box = cluster_box
    start_docker(box)
    try:
        box.run(f"{COMPOSE} up --detach --no-build")
        box.wait_for(f"{QUIESCE} policies show nightly")
        box.run(f"{QUIESCE} console -c 'CREATE DATABASE shop; CREATE CLASS Item; INSERT INTO Item SET n = 4711'")
        # One coordinator is not the leader. It must redirect to an address that other containers can reach.
        for coordinator in ("coordinator-1", "coordinator-2"):
            box.run(f"{QUIESCE} backup --coordinator {coordinator}:7100")

        replace_volume, salvage = read_commands("install.md", "A volume is lost")
        box.run(PRELUDE + replace_volume)
        # The node rejoins as a new member, so it gets the next unused id, 4.
        box.wait_for(f"{QUIESCE} nodes | grep -E '^4 +node-2:7101 +(follower|leader) +serving'")

        box.run(PRELUDE + replace_volume.replace("node-2", "node-{2,3}"))
        box.wait_for(f"{COMPOSE} logs node-2 | grep the-volumes-of-a-majority-are-lost")
        box.run(PRELUDE + salvage)
        box.wait_for(f"{QUIESCE} nodes | grep -cE '(leader|follower) +serving' | grep -x 3")

        box.run(f"{QUIESCE} backup")
        box.run(f"{COMPOSE} down; docker volume rm quiesce_node-{{1,2,3}}")
        box.run(f"{COMPOSE} up --detach --no-build")
        box.run(f"{COMPOSE} up --no-build --no-deps --wait node-{{1,2,3}}")
        box.run(f"{QUIESCE} restore --at end")
        box.wait_for(f"{COMPOSE} logs policies | grep 'It is paused'")
        assert "4711" in box.run(f"{QUIESCE} console --database shop -c 'SELECT n FROM Item'")
    finally:
        box.run(f"{COMPOSE} logs --tail 5; {COMPOSE} down --volumes")
