# docs/set-up/kubernetes.md explains the installation. `pools` and `config` have the field names of
# docs/reference/configuration.md.

# The addresses of Services. At least one pool is required, and changes need no restart.
#   - name: default                # only the first pool's name may be left out
#     addresses: [192.0.2.240-192.0.2.250, "2001:db8::f0/124"]
#     auto_assign: true
#     namespaces: [shop]           # whose Services may use it
#     nodes: [node1, node2]        # which nodes advertise it, by name
#     node_selector: [edge=true]   # and by label
#     interfaces: [eth1]           # where they answer ARP and NDP
#     bgp: {communities: ["65000:1"]}
pools: []

# The section [bgp], with its routers as `peers`. A change of anything but route attributes starts a rolling update.
#   asn: 65001
#   peers:
#     - address: gateway           # each node's default gateway, or an address
#       asn: 65000
#       bfd: true
#       node_selector: [rack=a]    # which nodes connect
#       password_secret: router-a  # a Secret whose key `password` is the TCP MD5 password
bgp: {}

# The sections of the members' configuration file. A change that needs a restart starts a rolling update.
config:
  member:
    # With `bgp`, set this to false.
    answer_arp: true
  cluster:
    name: kubernetes
    # Phalanx's default ports are taken by Geneve overlays (6081) and by MetalLB's speakers (7946).
    transfer_port: 7947
    handoff_port: 7948
    gossip_port: 7949
  kubernetes:
    class: phalanx
    # Also serve the Services without a loadBalancerClass.
    default_class: true
  forwarder: {}
  admin: {}
  log: {}

# TOML that is appended to the file, for services outside Kubernetes.
extraConfig: ""

# A Secret with the keys cluster.key and hash-seed. By default the chart generates one, and keeps it over upgrades. That
# needs Helm's `lookup`, so set this if you install the output of `helm template`, as Argo CD does.
existingSecret: ""

image:
  repository: localhost/phalanx
  # The default is the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Do not limit the CPU: a throttled member delays packets, and looks dead to its peers.
resources:
  requests:
    cpu: 250m
    memory: 300Mi

nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - key: node-role.kubernetes.io/control-plane
    operator: Exists
    effect: NoSchedule
affinity: {}
priorityClassName: system-node-critical
podAnnotations: {}

# These two need the Prometheus Operator.
podMonitor:
  # This serves the metrics on the nodes' port 7981, or on config.admin.health_listen.
  enabled: false
  interval: 15s
  labels: {}
alerts:
  enabled: false
  labels: {}
