# shellcheck shell=bash
# Starts a Kubernetes cluster of one node, inside the namespaces that packaging/kubernetes-test has made.

node_address=10.88.0.1
export KUBECONFIG=$SCRATCH/kubeconfig KUBECACHEDIR=$SCRATCH/cache HELM_CACHE_HOME=$SCRATCH/cache

# start PROGRAM ARGUMENT...
start() {
  "$@" &>"$LOGS/$1.log" &
}

# Shows the node only its own control groups, state directories and kernel settings.
isolate() {
  local name setting
  mount -t sysfs sysfs "$SCRATCH/sys" -o ro,X-mount.mkdir
  if [[ -f /sys/fs/cgroup/cgroup.controllers ]]; then
    mount -t cgroup2 cgroup2 "$SCRATCH/sys/fs/cgroup"
    # A group that gives controllers to its children must have no processes itself.
    mkdir "$SCRATCH/sys/fs/cgroup/init"
    echo 1 >"$SCRATCH/sys/fs/cgroup/init/cgroup.procs"
    echo +cpu +cpuset +memory +pids >"$SCRATCH/sys/fs/cgroup/cgroup.subtree_control"
  else
    mount -t tmpfs tmpfs "$SCRATCH/sys/fs/cgroup"
    for name in "$SCRATCH"/groups/*; do
      mount --bind -o X-mount.mkdir "$name" "$SCRATCH/sys/fs/cgroup/${name##*/}"
    done
  fi
  umount --lazy /sys
  mount --move "$SCRATCH/sys" /sys

  for name in /run /var/lib /var/log; do
    mount -t tmpfs tmpfs "$name"
  done
  mkdir "$LOGS/pods" /var/log/pods
  mount --bind "$LOGS/pods" /var/log/pods
  mount --make-rshared /

  # The kubelet insists on these values, which belong to the whole machine. It gets ordinary files instead.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    name=$(mktemp -p "$SCRATCH")
    echo "${setting#*=}" >"$name"
    mount --bind "$name" "/proc/sys/${setting%=*}"
  done

  hostname node
  ip link set lo up
  ip link add pods address 02:00:00:00:00:01 type bridge
  ip address add "$node_address/24" dev pods
  ip link set pods up
  # The addresses of services need a route before kube-proxy's rules can rewrite them.
  ip route add default dev pods
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  openssl genrsa -out accounts.key 2048
  kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
  kubectl config set-credentials admin --token "$token"
  kubectl config set-context test --cluster test --user admin
  kubectl config use-context test

  start etcd --data-dir etcd --unsafe-no-fsync
  start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir apiserver --advertise-address "$node_address" \
    --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer https://node \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
  eventually curl -fsSk -H "Authorization: Bearer $token" https://127.0.0.1:6443/readyz
  start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --root-ca-file apiserver/apiserver.crt --flex-volume-plugin-dir plugins
  start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
} >/dev/null

start_containerd() {
  mkdir network
  cat >network/pods.conflist <<JSON
{ "cniVersion": "0.4.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "pods", "isGateway": true,
  "ipam": { "type": "host-local", "subnet": "10.88.0.0/24", "routes": [{ "dst": "0.0.0.0/0" }] }
}] }
JSON
  cat >containerd.toml <<TOML
version = 2
root = "$SCRATCH/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
# No pod is protected from the machine's OOM killer, and no profile is loaded into the machine's kernel.
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$SCRATCH/network" }
TOML
  start containerd --config containerd.toml
  eventually ctr version
  for image in images/*.tar; do
    ctr --namespace k8s.io images import "$image"
  done
} >/dev/null

start_kubelet() {
  cat >kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$node_address]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $SCRATCH/plugins
oomScoreAdj: 0
failSwapOn: false
# The rest of the machine must not cause evictions, and no image can be pulled again.
evictionHard: { memory.available: "0%" }
imageGCHighThresholdPercent: 100
YAML
  start kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$node_address"
  # The size of the table of connections is a setting of the whole machine.
  start kube-proxy --kubeconfig "$KUBECONFIG" --conntrack-max-per-core 0
  cat >Corefile <<DNS
. {
  bind $node_address
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG
  }
}
DNS
  start coredns
}

# Makes local volumes that root owns: three for the pods, and a replacement.
make_volumes() {
  for number in 1 2 3 4; do
    mkdir -p "volumes/$number"
    cat <<YAML
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$number }
spec:
  capacity: { storage: 10Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $SCRATCH/volumes/$number }
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [node] }]
YAML
  done | kubectl create --filename - >/dev/null
}

start_node() {
  cd "$SCRATCH" || return
  isolate
  start_containerd
  start_control_plane
  start_kubelet
  make_volumes
  eventually kubectl wait --for condition=Ready node/node
  eventually kubectl get serviceaccount default >/dev/null
}
