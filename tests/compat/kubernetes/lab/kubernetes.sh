#!/bin/bash
# Runs in the box `cluster` of box.sh. Starts a real Kubernetes, in which each machine has its own namespaces, containerd, kubelet
# and kube-proxy. Beside it: CoreDNS, local volumes, MinIO with the buckets `backups` and `offsite`, and a registry
# with the image, for the user `lab` with /state/password.
# Logs are in /state/logs. CPU and memory limits are not enforced.
#   kubernetes.sh N          # starts what is missing of the control plane and of the machines 1 to N (at most 9)
#   kubernetes.sh cut N      # cuts the power of machine N; the first command starts it again
set -euo pipefail
BOX=10.77.0.1
REGISTRY=$BOX:5000
# containerd pulls the sandbox image without the Secrets of the pod.
OPEN_REGISTRY=$BOX:5001
mkdir -p /state/logs && cd /state

start() { setsid --fork "${@:2}" </dev/null >>"/state/logs/$1.log" 2>&1; }
await() { for _ in $(seq 240); do "$@" >/dev/null 2>&1 && return; sleep 1; done; echo "Timed out: $*" >&2; return 1; }

start_control_plane() {
    ip link add lab0 type bridge && ip address add $BOX/24 dev lab0 && ip link set lab0 up
    ip route add default dev lab0
    sysctl -qw net.ipv4.ip_forward=1
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=api -addext subjectAltName=IP:$BOX -keyout api.key -out api.crt 2>/dev/null
    local token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    {
        kubectl config set-cluster lab --server https://$BOX:6443 --certificate-authority api.crt --embed-certs
        kubectl config set-credentials admin --token "$token"
        kubectl config set-context lab --cluster lab --user admin
        kubectl config use-context lab
    } >/dev/null
    start etcd etcd --data-dir etcd
    start api kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $BOX --tls-cert-file api.crt \
        --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer https://kubernetes.invalid \
        --service-account-key-file api.crt --service-account-signing-key-file api.key --kubelet-preferred-address-types InternalIP

    echo "{version: '0.1', log: {level: warn}, storage: {filesystem: {rootdirectory: /var/lib/lab-registry}}, http: {addr: '$REGISTRY'}}" >registry.yaml
    local secret=$(openssl rand -hex 16 | tee password)
    htpasswd -Bbn lab "$secret" >htpasswd
    REGISTRY_AUTH=htpasswd REGISTRY_AUTH_HTPASSWD_REALM=lab REGISTRY_AUTH_HTPASSWD_PATH=/state/htpasswd \
        start registry docker-registry serve registry.yaml
    REGISTRY_HTTP_ADDR=$OPEN_REGISTRY start open-registry docker-registry serve registry.yaml
    await curl -f -u "lab:$secret" http://$REGISTRY/v2/
    await curl -f http://$OPEN_REGISTRY/v2/
    printf '[%s]\naws_access_key_id = lab\naws_secret_access_key = %s\n' default "$secret" offsite "$secret" >credentials
    install -D credentials ~/.aws/credentials
    MINIO_ROOT_USER=lab MINIO_ROOT_PASSWORD=$secret MINIO_UPDATE=off MINIO_BROWSER=off start minio minio server --address $BOX:9000 minio
    for bucket in backups offsite; do
        await curl -fX PUT --aws-sigv4 aws:amz:us-east-1:s3 -u "lab:$secret" -H x-amz-bucket-object-lock-enabled:true http://$BOX:9000/$bucket
    done
    tar -cC /usr/bin --dereference catatonit | podman import --quiet --change 'ENTRYPOINT=["/catatonit","-P"]' - pause >/dev/null
    podman push --quiet --tls-verify=false pause $OPEN_REGISTRY/pause:1
    podman push --quiet --tls-verify=false --creds "lab:$secret" quiesce $REGISTRY/quiesce:lab

    await kubectl get --raw /readyz
    start scheduler kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    start controllers kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
        --service-account-private-key-file api.key --root-ca-file api.crt
    # As with kubeadm, answers are valid for 30 s, and the names of the cluster are not cached here. All other names do not exist.
    cat >Corefile <<END
cluster.local {
    bind $BOX
    kubernetes {
        kubeconfig /state/kubeconfig lab
        ttl 30
    }
}
. {
    bind $BOX
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
    start dns coredns -conf Corefile
    kubectl apply -f - >/dev/null <<END
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
 metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}
END
}

# Volumes of the type `local`, not `hostPath`: the kubelet applies fsGroup only to those. Each one is used once.
create_volumes() {
    for volume in machine-$1-{1..12}; do
        mkdir -p volumes/$volume
        echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $volume}, spec: {capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce],
 storageClassName: local, local: {path: /state/volumes/$volume},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [machine-$1]}]}]}}}}"
    done | kubectl apply -f - >/dev/null
}

start_machine() {
    local name=machine-$1
    mkdir -p /sys/fs/cgroup/$name $name/{lib,log,cni,hosts/{$REGISTRY,$OPEN_REGISTRY}}
    ip netns add $name
    ip link add $name type veth peer eth0 netns $name && ip link set $name master lab0 up
    nsenter --net=/run/netns/$name ip -batch - <<<"link set lo up
        link set eth0 address 02:00:00:00:00:0$1 up
        address add 10.77.0.1$1/24 dev eth0
        route add default via $BOX"
    ip route replace 10.244.$1.0/24 via 10.77.0.1$1
    for registry in $REGISTRY $OPEN_REGISTRY; do
        echo "[host.'http://$registry']" >$name/hosts/$registry/hosts.toml
    done
    echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
        "ipam": {"type": "host-local", "subnet": "10.244.'$1'.0/24"}}]}' >$name/cni/pods.conflist
    cat >$name/containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$OPEN_REGISTRY/pause:1"
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/state/$name/cni"}
registry = {config_path = "/state/$name/hosts"}
containerd.runtimes.runc = {runtime_type = "io.containerd.runc.v2", options = {BinaryName = "/lab/runtime.sh"}}
END
    cat >$name/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
# The disk is shared with the machine: never evict pods or delete images because of it.
evictionHard: {nodefs.available: 0%}
imageGCHighThresholdPercent: 100
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$BOX]
clusterDomain: cluster.local
resolvConf: ""
END
    start $name sh -c 'echo $$ >/sys/fs/cgroup/$0/cgroup.procs; exec "$@"' $name \
        nsenter --net=/run/netns/$name unshare --mount --pid --uts --ipc --cgroup --fork --mount-proc "$0" _machine "$1"
    create_volumes "$1"
}

run_machine() {
    local name=machine-$1
    hostname $name
    mount -t sysfs sysfs /sys && mount -t cgroup2 cgroup2 /sys/fs/cgroup && mount -t tmpfs tmpfs /run
    mount --bind $name/lib /var/lib && mount --bind $name/log /var/log && mount --make-rshared /
    sysctl -qw net.ipv4.ip_forward=1
    start $name-containerd containerd --config $name/containerd.toml
    await test -S /run/containerd/containerd.sock
    start $name-proxy kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    # A kubelet exits if it cannot find its Node in time, which can happen after `kubectl delete node`. It relies on a
    # supervisor to start it again, as `Restart=always` does in the unit of kubeadm.
    exec catatonit -- sh -c 'while true; do "$@"; echo "The kubelet exited with $?."; sleep 2; done' supervisor \
        kubelet --kubeconfig kubeconfig --config $name/kubelet.yaml --node-ip 10.77.0.1$1
}

case ${1:?} in
_machine) run_machine "$2" ;;
cut)
    ip link delete "machine-$2"
    echo 1 >"/sys/fs/cgroup/machine-$2/cgroup.kill"
    ip netns delete "machine-$2"
    ;;
*)
    [ -e kubeconfig ] || start_control_plane
    for number in $(seq "$1"); do [ -e /run/netns/machine-$number ] || start_machine "$number"; done
    for number in $(seq "$1"); do await kubectl wait --for condition=Ready node/machine-$number --timeout 1s; done
    kubectl get nodes --output wide
    ;;
esac
