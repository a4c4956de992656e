# "Kubernetes" in docs/containers.md shows how to use these values.

# The name of this datacenter. Required; it cannot be changed later.
datacenter: ""
# The domain of the federation.
domain: consul
# The image, built from target/packages/image. Required.
image: ""
imagePullSecrets: []

join:
  # A token from `causeway federation token create`. Only the first start needs it.
  token: ""
  # Alternatively, a Secret that has the token under the key "token".
  existingSecret: ""
# Creates a new federation with this datacenter as its primary, instead of joining one.
create: false

# The IPv4 networks of the pods. Required for imports, and for exports with "connect".
podNetworks: []

# Services of other datacenters that become Services here:
# - name: db                   the name of the Service
#   service: db.service.dc2    as in a `listeners` block
#   port: 5432
#   namespace: shop            default: that of the release; any other gets an alias (ExternalName) of db-shop
#   listenerPort: 15432        the port on the servers' pods; default: port
imports: []

# The `exports` blocks of the servers. Blocks with "connect" get podNetworks as their default networks.
# Unlike in a configuration file, an empty list sets no limit: other datacenters may read and write whatever their tokens allow.
exports: []

sync:
  # The namespaces whose marked Services appear in the catalog. Default: all.
  # With a list, the pods get a Role in each namespace, and no ClusterRole.
  namespaces: []
  resources:
    requests: { cpu: 20m, memory: 64Mi }

gateway:
  # The address (host:port) at which other datacenters reach this one. Without it, the gateways only dial out.
  public: ""
  # The Service behind that address: LoadBalancer, NodePort, or None if you bring your own.
  serviceType: LoadBalancer
  serviceAnnotations: {}
  loadBalancerClass: ""
  # The default controller of AWS needs None and [TCP]. Google's older controller also needs a single protocol.
  sessionAffinity: ClientIP
  protocols: [UDP, TCP]
  # An HTTP proxy for links: http://user:password@host:port.
  proxy: ""

dns:
  # A fixed address for the DNS Service, for the configuration of CoreDNS.
  clusterIP: ""
clusterDomain: cluster.local

backup:
  # A schedule in the format of cron, such as "0 * * * *". Without it, there are no backups.
  schedule: ""
  # An existing claim for the snapshots, which all nodes can mount.
  claim: ""
  retain: 48

# Starts the datacenter again after most of its volumes were lost. Set one of these for one upgrade.
recover:
  # The name of a file in backup.claim.
  snapshot: ""
  # The pod whose volume is left.
  survivor: ""
# Allows an upgrade although the datacenter cannot spare a server.
repair: false

# More configuration of the servers, with the keys of docs/reference/config.md.
extraConfig: {}

# The number of servers. It cannot be changed later.
replicas: 3
storage:
  size: 10Gi
  # Default: the cluster's default class.
  class: ""
resources:
  requests: { cpu: 100m, memory: 256Mi }
# Lets several servers run on one node. The loss of that node then stops the datacenter.
shareNodes: false
# Makes the even spread over zones a requirement instead of a preference.
requireZones: false
# More labels for all objects and pods.
labels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
