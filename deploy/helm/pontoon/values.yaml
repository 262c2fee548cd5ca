# One release is one region. Its nodes are called RELEASE-0, RELEASE-1 and so on, in all of the cluster, so releases of other
# regions need other names.

# It can't change after the installation.
region: eu
# Number of nodes. Before you lower it, drain and remove those with the highest numbers: see docs/guides/kubernetes.md.
replicas: 3

# Also the image of the sidecars, so a new one replaces the functions' pods, unless they have a `sidecar.image`.
image: pontoon:0.10.0
imagePullPolicy: IfNotPresent
imagePullSecrets: []

cluster:
  # The --cluster of `pontoon cert ca`. It can't change after the installation.
  name: prod
  # The DNS name under which clients reach the cluster, for the URLs that `status` and `publish` print. Optional. Their port is the
  # first in `routes.clients.parentRefs`, or else that of `services.clients`: for the type NodePort, the `nodePort` that you set.
  # For any other port, set `advertise.client` in `settings`. All regions need the same name and port.
  host: ""
  # The first members of the whole cluster: the same list in each release, and never changed. Empty means the first nodes
  # of this release. An item: {name: eu-0, region: eu, peer: "eu-0.eu.default.svc.cluster.local:10085"}
  members: []
  # The number of those first nodes. 0 means `replicas` at installation, at most 3. Set it before you change `replicas` if your
  # tool renders the chart without access to the cluster, as Argo CD and `helm template` do.
  initialMembers: 0
  # Set to false once a cluster with one initial member has grown, so that this member never founds a second cluster.
  bootstrap: true
  # SHA-256 of the token that makes the first admin key; take it out afterwards. Commands in `kubectl exec` need no token.
  adminTokenSha256: ""

# Below it, nodes of other regions find RELEASE-0 and so on. Empty means RELEASE.NAMESPACE.svc.cluster.local, which only leads
# to them from inside of this Kubernetes cluster.
domain: ""

# Secrets that exist.
secrets:
  # join-token
  joinToken: pontoon-join-token
  # ca.crt, tls.crt, tls.key: one certificate for all nodes of this release, with the name NODE.CLUSTER.pontoon of each and those
  # of the services below.
  tls: pontoon-tls
  # tls.crt, tls.key: what clients are shown. Empty means the certificate above.
  clientTls: ""

# Further keys of the nodes' configuration, as {log.format: json} or {log: {format: json}}.
settings: {}

# How long a node that stops still takes new clients, until load balancers have noticed.
drainNoticeSeconds: 10
# How long its calls may take to finish after that.
drainDeadlineSeconds: 300

# `service` is merged into the Service, as `pod` is below. For example:
#   service: {spec: {externalTrafficPolicy: Local, ports: [{name: clients, nodePort: 30443}]}}
services:
  clients: {type: LoadBalancer, port: 443, annotations: {}, service: {}}
  workers: {type: ClusterIP, port: 10086, annotations: {}, service: {}}
  admin: {type: ClusterIP, port: 10080, annotations: {}, service: {}}

# host:port at which sidecars outside Kubernetes reach `services.workers`, for worker tokens. The certificate needs that name.
# Empty means the nodes' own names; tokens then also list `cluster.host` with port 10086.
workerAddress: ""

# Gateway API: a TLSRoute to each service that has parentRefs. The gateway's listener needs the TLS mode Passthrough. Before
# Gateway API 1.5, add `apiVersion: gateway.networking.k8s.io/v1alpha2`.
routes:
  clients: {parentRefs: [], hostnames: []}
  workers: {parentRefs: [], hostnames: []}

# PodMonitors of the Prometheus Operator, for nodes and sidecars.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}

# Kubernetes rejects changes after the installation. To grow a volume, edit its claim, data-RELEASE-N.
storage:
  size: 10Gi
  # Empty means the default class. A network disk that is slow makes each new session slow.
  class: ""

resources:
  requests: {cpu: 500m, memory: 1Gi}
# Of the StatefulSet.
annotations: {}
podAnnotations: {}
podLabels: {}
env: []
extraVolumes: []
extraVolumeMounts: []
# Merged into the nodes' pods and containers. Maps are merged, and lists of volumes, mounts, variables, arguments, ports and
# containers are extended. A port or container with the name of one of the chart's is merged into it. Other values replace the
# chart's, and null removes one.
pod: {}
container: {}
# Merged in the same way into the nodes' StatefulSet and their headless Service, as {metadata: ..., spec: ...}.
statefulSet: {}
headlessService: {}

# Workers, by the name of their function. Each pod has the function's container and a sidecar.
functions: {}
#   sums:
#     image: registry.example.com/sums:1
#     port: 8001
#     replicas: 2
#     # The secret with the worker token or the worker key, as worker-key.
#     key: sums-worker-key
#     # How long sessions may go on once a pod is to stop.
#     drainSeconds: 300
#     # Further options of `pontoon sidecar`.
#     options: [--slots=8]
#     # Leaves `replicas` out of the Deployment, so that an upgrade does not undo an autoscaler's work.
#     autoscaled: false
#     # The pod meets the restricted Pod Security Standard, and runs as user 65532. Set it to false for an image that needs root.
#     restricted: true
#     annotations: {}
#     podAnnotations: {}
#     podLabels: {}
#     env: [{name: HF_HOME, value: /model}]
#     # Merged into the function's container, the sidecar's, the pod and the Deployment, as above.
#     container:
#       resources: {limits: {nvidia.com/gpu: 1}}
#       volumeMounts: [{name: model, mountPath: /model}]
#     sidecar: {}
#     pod:
#       nodeSelector: {gpu: "true"}
#       volumes: [{name: model, persistentVolumeClaim: {claimName: model}}]
#       # Lets the sidecar see the processes of a forking server, and so their restart.
#       shareProcessNamespace: true
#     deployment:
#       # Stops an old pod first. By default, up to three pods wait for a spare GPU.
#       spec: {strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}}
#     # The spec of a PodDisruptionBudget, without its selector. By default there is none.
#     disruptionBudget: {maxUnavailable: 1}

# host:port of the nodes that functions attach to. Empty means this release's.
workerNodes: ""
