# shellcheck shell=bash
# Starts a real Kubernetes cluster of one node at 10.1.0.1, within the namespaces of trial.sh.
#   MODE=nftables   the mode of kube-proxy; default: iptables
#   CNI=DIR         the network plugins; default: those of Debian
CNI=${CNI:-/usr/lib/cni}
api_server_programs=(etcd kube-apiserver kubectl openssl)
cluster_programs=("${api_server_programs[@]}" kube-{controller-manager,scheduler,proxy} kubelet containerd ctr runc "$CNI"/{bridge,host-local,loopback}
  iptables nft cc busybox)

# Sets api_server to the ID of its process.
start_api_server() {
  start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.1.0.1 --service-cluster-ip-range 10.96.0.0/20 \
    --tls-cert-file apiserver.pem --tls-private-key-file key.pem --token-auth-file tokens.csv --authorization-mode RBAC --kubelet-preferred-address-types InternalIP \
    --service-account-issuer cluster --service-account-key-file cert.pem --service-account-signing-key-file key.pem \
    --kubelet-client-certificate apiserver.pem --kubelet-client-key key.pem
  api_server=$!
  soon kubectl get --raw /readyz
}

make_api_server() {
  export KUBECONFIG=$work/kubeconfig
  openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cluster -keyout key.pem -out cert.pem 2>/dev/null
  openssl req -x509 -key key.pem -CA cert.pem -CAkey key.pem -subj /O=system:masters/CN=apiserver -addext basicConstraints=CA:FALSE \
    -addext subjectAltName=IP:10.1.0.1,IP:10.96.0.1 -out apiserver.pem
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{ name: c, cluster: { server: "https://10.1.0.1:6443", certificate-authority: $work/cert.pem } }]
users: [{ name: u, user: { token: "$token" } }]
contexts: [{ name: c, context: { cluster: c, user: u } }]
current-context: c
END
  start etcd etcd --data-dir /var/lib/etcd
  start_api_server
}

make_cluster() {
  # The kubelet would set these for the whole machine. It gets files that have its values already.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_max{keys=1000000,bytes=25000000}; do
    file=$(mktemp -p "$work")
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done
  mount --make-rshared /var/lib

  mkdir cni
  cat >cni/pods.conflist <<END
{ "cniVersion": "1.0.0", "name": "pods", "plugins": [{ "type": "bridge", "bridge": "pods", "isGateway": true, "hairpinMode": true,
  "ipam": { "type": "host-local", "subnet": "10.244.0.0/24", "routes": [{ "dst": "0.0.0.0/0" }] } }] }
END
  # Here and below: the cluster takes no precedence over other processes of the machine, and stays within the limits of its caller.
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_cgroup = true
disable_apparmor = true
containerd.snapshotter = "native"
cni = { bin_dir = "$CNI", conf_dir = "$work/cni" }
END
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
oomScoreAdj: 0
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
failCgroupV1: false
resolvConf: ""
clusterDNS: [10.1.0.1]
clusterDomain: cluster.local
authentication: { x509: { clientCAFile: $work/cert.pem } }
END
  start containerd containerd --config containerd.toml
  make_api_server
  start controllers kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file cert.pem \
    --flex-volume-plugin-dir "$work/flex"
  start scheduler kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
  start kubelet kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip 10.1.0.1 --volume-plugin-dir "$work/flex"
  soon kubectl wait --for condition=Ready node/node --timeout 1s
  start proxy kube-proxy --kubeconfig kubeconfig --cluster-cidr 10.244.0.0/24 --proxy-mode "${MODE:-iptables}" --conntrack-max-per-core 0 --oom-score-adj 0
  soon kubectl get serviceaccount default
  make_volumes
  keep_pod_logs &
}

# The kubelet deletes a pod's logs with the pod. Hard links keep them.
keep_pod_logs() {
  while pass 2; do cp --recursive --link --no-clobber --no-target-directory /var/log/pods /var/log/kept 2>/dev/null || true; done
}

# Creates four volumes, as a storage provisioner would for the claims.
make_volumes() {
  local n first=${volumes:-0}
  volumes=$((first + 4))
  for ((n = first; n < volumes; n++)); do
    mkdir "/var/lib/volume-$n"
    kubectl apply -f - >/dev/null <<END
{ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "volume-$n" },
  "spec": { "capacity": { "storage": "10Gi" }, "accessModes": ["ReadWriteOnce"], "local": { "path": "/var/lib/volume-$n" },
    "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "Exists" }] }] } } } }
END
  done
}

# Imports an image of the folder NAME/root, with a program, its libraries, and more of the image's configuration as JSON.
import_image() {
  local folder=$1 tag=$2 program=$3 config=$4
  # The image's loader looks only in the system's directories.
  for library in $(LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd "$folder/root$program" 2>/dev/null | grep -o '/[^ ]*'); do install -D "$library" "$folder/root$library"; done
  tar -C "$folder/root" -cf "$folder/layer.tar" .
  jq --arg layer "sha256:$(sha256sum "$folder/layer.tar" | cut -d ' ' -f 1)" --arg cpu "$(kubectl get node node -o 'jsonpath={..architecture}')" \
    '{ architecture: $cpu, os: "linux", config: ., rootfs: { type: "layers", diff_ids: [$layer] } }' <<<"$config" >"$folder/config.json"
  echo "[{ \"Config\": \"config.json\", \"RepoTags\": [\"$tag\"], \"Layers\": [\"layer.tar\"] }]" >"$folder/manifest.json"
  tar -C "$folder" -c manifest.json config.json layer.tar | ctr --namespace k8s.io images import --snapshotter native - >/dev/null
}

# Imports the images of Causeway and of BusyBox under these names.
make_images() {
  mkdir -p pause/root busybox/root/{bin,tmp} image/root/{usr/bin,etc/causeway}
  cp "$(command -v busybox)" busybox/root/bin/
  for name in sh cp httpd wget sleep; do ln -s busybox "busybox/root/bin/$name"; done
  import_image busybox "$2" /bin/busybox '{ "Env": ["PATH=/bin"] }'
  cc -x c -o pause/root/pause - <<<$'#include <unistd.h>\nint main(void) { for (;;) pause(); }'
  import_image pause localhost/pause:1 /pause '{ "Entrypoint": ["/pause"] }'
  cp bin/causeway image/root/usr/bin/
  cp "$repository/packaging/causeway.hcl" image/root/etc/causeway/
  said_for() { sed -n "s/^$1 //p" "$repository/packaging/Containerfile"; }
  import_image image "$1" /usr/bin/causeway \
    "{ \"User\": \"$(said_for USER)\", \"Entrypoint\": $(said_for ENTRYPOINT), \"Cmd\": $(said_for CMD) }"
}
