#!/bin/bash
# A box is a Debian 14 tree in its own user, mount, pid, network and cgroup namespaces. Its root is an unprivileged user
# outside, so a kubelet cannot change the machine. Its network has no link to the machine. This needs root and mmdebstrap.
#
#   box.sh DIRECTORY cluster|host ACTION      # `cluster` has container engines, and `host` boots systemd
#
#   prepare              downloads and unpacks what is missing of the tree
#   image                builds deploy/Containerfile with podman
#   online COMMAND...    runs a command in the tree, with the network of the machine
#   up                   starts the box with an empty /state, unless it runs. It ends by itself after four hours
#   run COMMAND...       runs a command in the box. The checkout is at /project, and this directory at /lab
#   logs                 prints the ends of the logs of daemons and pods
#   down                 ends all processes of the box, and with them its mounts and networks
#   remove               also deletes the tree
set -euo pipefail
umask 022
HERE=$(dirname "$(realpath "$0")")
PROJECT=$(realpath "$HERE/../../../..")
WORK=$(realpath -m "${1:?the directory is missing}")
NAME=${2:?}
ACTION=${3:?}
shift 3
ROOT=$WORK/$NAME
FIRST_ID=1000000
CGROUP_ROOT=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
CGROUP=$CGROUP_ROOT/quiesce-lab-$(cksum <<<"$ROOT" | cut -d' ' -f1)
BOX_ENV=(env -i PATH=/opt/quiesce/bin:/tools/bin:/usr/sbin:/usr/bin HOME=/state LANG=C.UTF-8 KUBECONFIG=/state/kubeconfig)

PACKAGES=ca-certificates,catatonit,curl,iproute2,procps,python3
case $NAME in
cluster)
    PACKAGES+=,podman,crun,netavark,aardvark-dns,containerd,runc,containernetworking-plugins,docker-registry,apache2-utils
    PACKAGES+=,docker.io,docker-cli,docker-compose,docker-buildx,iptables,nftables,ipset,conntrack,openssl,jq
    INIT="catatonit -- sleep infinity"
    ;;
host)
    PACKAGES+=,systemd,dbus,python3-venv
    INIT="env container=lab /usr/lib/systemd/systemd"
    ;;
*)
    echo "There is no box $NAME. Use cluster or host." >&2
    exit 2
    ;;
esac

# Replaces this process by a command that is root in a new user namespace.
exec_as_mapped_root() {
    unshare --user sleep 60 &
    local holder=$!
    while [ "$(readlink /proc/$holder/ns/user)" = "$(readlink /proc/self/ns/user)" ]; do sleep 0.05; done
    echo "0 $FIRST_ID 65536" | tee /proc/$holder/uid_map >/proc/$holder/gid_map
    exec 9</proc/$holder/ns/user
    kill $holder
    wait $holder || true
    exec nsenter --user=/proc/self/fd/9 "$@"
}

# start_box online|offline COMMAND...: runs until the command ends.
start_box() {
    mkdir "$CGROUP-$1"
    chown -R $FIRST_ID:$FIRST_ID "$CGROUP-$1"
    timeout --signal KILL 4h unshare --mount "$HERE/box.sh" "$WORK" "$NAME" _outside "$@"
}

end_box() {
    [ -d "$CGROUP-$1" ] || return 0
    echo 1 >"$CGROUP-$1/cgroup.kill"
    until grep -q 'populated 0' "$CGROUP-$1/cgroup.events"; do sleep 0.2; done
    find "$CGROUP-$1" -depth -type d -exec rmdir {} +
}

# The first process of the box.
boot() {
    set -e
    exec 9<&-
    mount --rbind /mnt /mnt && cd /mnt
    mount -t proc proc proc
    if [ "$1" = online ]; then mount --rbind /sys sys; else mount -t sysfs sysfs sys; fi
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs run
    mount -t tmpfs -o mode=755 tmpfs dev
    for device in null zero full random urandom tty; do touch dev/$device && mount --bind /dev/$device dev/$device; done
    mkdir -m 1777 dev/pts dev/shm
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx && ln -s /proc/self/fd dev/fd && ln -s fd/0 dev/stdin && ln -s fd/1 dev/stdout && ln -s fd/2 dev/stderr
    pivot_root . mnt && cd / && hash -r && umount --lazy /mnt
    mount --make-rshared /
    hostname box
    if [ "$1" = offline ]; then ip link set lo up; fi
    shift
    exec "$@"
}

# download_debian NAME OPTION...: the archive gets its name last, so an interrupted download starts again.
download_debian() {
    [ ! -f "$WORK/$1.tar" ] || return 0
    # pip and cargo must trust what this machine trusts, for example the authority of a proxy.
    mmdebstrap --quiet --variant=minbase --skip=output/dev --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/'{doc,info,locale,man}'/*' --aptopt='Acquire::Check-Valid-Until "false"' \
        --essential-hook='mkdir -p "$1/usr/local/share" && cp -r /usr/local/share/ca-certificates "$1/usr/local/share"' \
        "${@:2}" forky "$WORK/$1.part.tar"
    mv "$WORK/$1.part.tar" "$WORK/$1.tar"
}

run_online() {
    end_box online
    trap 'end_box online' EXIT
    install -m 644 /etc/resolv.conf "$ROOT/etc/resolv.conf"
    start_box online catatonit -- "$@"
}

is_up() { grep -qs 'populated 1' "$CGROUP-offline/cgroup.events"; }

# Without this check, a wrong DIRECTORY would lose a folder that only has the name of the box.
remove_tree() {
    [ -e "$ROOT" ] || return 0
    if [ "$(stat --format %u "$ROOT")" != $FIRST_ID ]; then
        echo "$ROOT is not a box. Choose another directory." >&2
        exit 2
    fi
    rm -rf --one-file-system "$ROOT/state" "$ROOT" "$ROOT"-{online,offline}.pid
}

case $ACTION in
prepare)
    [ ! -d "$ROOT/state" ] || exit 0
    mkdir -p "$WORK"
    download_debian "$NAME" --include=$PACKAGES
    remove_tree
    install -d -o $FIRST_ID -g $FIRST_ID "$ROOT"
    (cd "$ROOT" && exec_as_mapped_root sh -c 'tar x && mkdir -p dev project lab tools state') <"$WORK/$NAME.tar"
    ;;
image)
    # The lab cannot rely on a registry, so it makes its own images with Python and with Rust.
    download_debian python --include=ca-certificates,python3-venv
    install -m 644 "$WORK/python.tar" "$ROOT/python.tar"
    tar --create --file "$ROOT/rust.tar" --directory "$(rustc --print sysroot)" --owner 0 --group 0 \
        --transform 's|^|usr/local/rustup/toolchains/lab/|S' bin lib
    run_online bash -ec '
        podman image exists python || podman import --quiet --change ENV=PATH=/usr/sbin:/usr/bin /python.tar python
        podman image exists rust || podman import --quiet /rust.tar rust
        cd /project
        podman build --isolation chroot --network host --file deploy/Containerfile \
            --build-arg BASE=localhost/python --build-arg RUST=localhost/rust --tag quiesce .
        # The command for the machine of the operator.
        rm -rf /opt/quiesce /opt/quiesce.part
        cp -a "$(podman image mount quiesce)/opt/quiesce" /opt/quiesce.part
        podman image unmount quiesce
        mv /opt/quiesce.part /opt/quiesce'
    ;;
online) run_online "$@" ;;
up)
    if is_up; then exit; fi
    end_box offline
    find "$ROOT/state" -mindepth 1 -delete
    (
        exec </dev/null >"$ROOT.log" 2>&1
        start_box offline sh -c "touch /state/up; exec $INIT"
    ) &
    for _ in $(seq 300); do
        [ ! -e "$ROOT/state/up" ] || exit 0
        sleep 0.1
    done
    cat "$ROOT.log" >&2
    exit 1
    ;;
run)
    # Otherwise the recorded process id could belong to another process.
    is_up || { echo "The box is not up." >&2; exit 1; }
    init_pid=$(pgrep --parent "$(cat "$ROOT-offline.pid")")
    # systemd moves itself to a cgroup below that of the box, which then accepts no processes.
    echo $$ >"$CGROUP_ROOT$(sed -n 's/^0:://p' "/proc/$init_pid/cgroup")/cgroup.procs"
    exec nsenter --all --target "$init_pid" --wdns=/state "${BOX_ENV[@]}" "$@"
    ;;
logs)
    shopt -s nullglob
    tail --lines 200 /dev/null "$ROOT"/state/logs/*.log "$ROOT"/state/machine-*/log/pods/*/*/*.log || true
    ;;
down | remove)
    end_box offline
    end_box online
    if [ "$ACTION" = remove ]; then remove_tree; fi
    ;;
_outside) # Still the real root, in a private mount namespace. The mapped root may not be able to reach these paths.
    echo $$ | tee "$ROOT-$1.pid" >"$CGROUP-$1/cgroup.procs"
    mount --bind -o ro "$PROJECT" "$ROOT/project"
    mount --bind -o ro "$HERE" "$ROOT/lab"
    if [ "$NAME" = cluster ]; then mount --bind -o ro "$PROJECT/build/tools/lab" "$ROOT/tools"; fi
    mount --rbind "$ROOT" /mnt
    cd /
    if [ "$1" = online ]; then network=(); else network=(--net); fi
    exec_as_mapped_root unshare --mount --pid --uts --ipc --cgroup "${network[@]}" --fork --kill-child \
        "${BOX_ENV[@]}" bash -c "$(declare -f boot); boot \"\$@\"" boot "$@"
    ;;
*)
    echo "There is no action $ACTION. See the top of $0." >&2
    exit 2
    ;;
esac
