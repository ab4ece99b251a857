# docs/install/helm.md explains how to install and operate Flotilla with this chart.

image:
  # The name under which your worker nodes can pull Flotilla's image. It must be in another registry. Only a published
  # chart has a default
  repository: ""
  # Default: the version of the chart. A digest can follow, as in 0.18.0@sha256:…
  tag: ""
  # Always, IfNotPresent or Never. Default: that of Kubernetes
  pullPolicy: ""
  # Secrets with the credentials for that registry, as in [{name: my-registry}]
  pullSecrets: []

# The name of all objects. Default: that of the release, followed by nameOverride or "flotilla" unless it contains that. Set these
# before you install: another name is another, empty registry
fullnameOverride: ""
nameOverride: ""

# Number of nodes. It must be odd: three survive the loss of one, five the loss of two. Lower it by two at a time, and not below
# three: see docs/install/operate.md
replicas: 3

# Let a pod wait rather than crowd the nodes: `hosts` spreads them evenly over worker nodes, and `zones` over zones, too, which
# needs the label topology.kubernetes.io/zone. With `false`, the scheduler only prefers that. See docs/install/operate.md.
# Default: `hosts`, unless Helm finds the registry installed without it
strictSpreading: null

# Worker nodes and clients in the cluster use the nodes in their own zone first, because clouds charge for traffic between zones. Turn
# this off if most worker nodes are in one zone: they would leave the other registry nodes idle. See docs/reference/kubernetes.md
preferOwnZone: true

# Names and addresses that clients outside the cluster use, such as registry.example.com. The nodes' certificate is valid
# for them, and Ingress, HTTPRoute and Certificate use them
hosts: []

storage:
  # Volume of each node. A new installation keeps its blobs within this size, even if the StorageClass does not enforce it.
  # docs/install/operate.md says how to enlarge it later
  size: 20Gi
  # Default: the default StorageClass
  className: ""

resources:
  requests:
    cpu: 250m
    memory: 512Mi

# Settings of the nodes. `flotilla serve --help` lists them all. A change restarts the nodes one by one
settings:
  FLOTILLA_LOG_FORMAT: json
  # How long running requests may take when a node stops. At most 90s, because the pod is killed after 200 seconds
  FLOTILLA_SHUTDOWN_TIMEOUT: 90s

secret:
  # A Secret with the cluster secret under the key cluster.secret. Default: the nodes create one
  existing: ""

# The Service for clients
service:
  # ClusterIP, NodePort or LoadBalancer
  type: ClusterIP
  # With 443, clients outside the cluster need no port in the names of images. Pods keep using NAME.NAMESPACE.svc:5000
  port: 5000
  # Port on every worker node if the type is NodePort, 30000 to 32767. Default: a free one
  nodePort: null
  annotations: {}
  # As in a Service. With externalTrafficPolicy: Local, the audit log has the addresses of clients instead of worker nodes
  externalTrafficPolicy: ""
  internalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  sessionAffinity: ""
  # Default with preferOwnZone: PreferSameZone, or its former name PreferClose before Kubernetes 1.35
  trafficDistribution: ""
  # PreferDualStack gives it an address of each family that the cluster has. Default: one, of the cluster's first family
  ipFamilyPolicy: ""
  # As in [IPv6, IPv4]. The first one cannot be changed later
  ipFamilies: []

# Your own certificate for HTTPS. Default: a CA in the cluster secret issues one. Set one of the two values. If
# clients do not trust its CA by default, set FLOTILLA_CA: /etc/flotilla/tls/ca.crt in `settings`
certificate:
  # A Secret of type kubernetes.io/tls that is valid for the first of `hosts`
  secret: ""
  # An issuer of cert-manager, as in {name: letsencrypt, kind: ClusterIssuer}. It issues a certificate for `hosts`
  issuer: {}

# Configure containerd on every worker node, so that pods can use images from this registry: NAME.NAMESPACE.svc:5000/team/app.
# This needs write access to the worker nodes, which the Pod Security profiles `baseline` and `restricted` forbid. It has no
# effect with a `certificate` of your own: worker nodes then use `hosts`
nodeSetup:
  enabled: true
  # An existing namespace for its pods, so that the one of the nodes can be `restricted`. It needs the image's pullSecrets, too.
  # Default: that of the release
  namespace: ""
  # Other names of the registry in images, with the port if there is one, such as registry.example.com:5000
  registries: []
  # Peer-to-peer caches that worker nodes ask first, for content but never for tags, as in ["http://$(NODE_IP):30020"] for Spegel.
  # $(NODE_IP) is the address of the worker node. They check neither permissions nor blocks: see docs/reference/nodes.md
  before: []
  # Whether worker nodes ask a mirrored registry, such as docker.io, if Flotilla lacks an image or does not answer
  fallback: true
  # Install the kubelet's credential provider, so that pods log in with their ServiceAccounts and need no pull secret. The
  # kubelets must be restarted once: see docs/install/pod-logins.md. A worker node only gets it if its kubelet is known to
  # start with it, which needs Kubernetes 1.34
  credentialProvider: true
  # containerd's certs.d on the worker nodes, as an absolute path. Default: node-setup looks for it
  hostsDirectory: ""
  # Needed where SELinux keeps containers from writing the worker node's files, as in {type: spc_t}
  seLinuxOptions: {}
  podLabels: {}
  podAnnotations: {}
  # Default: requests of 5m CPU and 16Mi of memory
  resources: {}
  # Set up only these worker nodes. Default: all that run Linux
  nodeSelector: {}

# Let the ServiceAccounts of all namespaces pull all images. To allow less, use access rules instead
podsMayPull: false

# The permissions of the nodes. docs/reference/kubernetes.md says what is lost without each
rbac:
  # Without it, the chart creates no role and no binding
  create: true
  # List the pods, workloads and worker nodes of the whole cluster, to keep and to check the images that run, and to learn the
  # zones of the nodes
  listWorkloads: true
  # Ask whether roles give a ServiceAccount access to a repository
  reviewAccess: true
  # Scale the StatefulSet and delete its volumes, for `flotilla cluster resize`
  resize: true

# If the nodes may not list all pods, retention rules and caches delete nothing, unless one of these is set
retention:
  # The name under which a reporter covers this cluster. See docs/install/reporter.md
  reporter: ""
  # Accept that images may be deleted although they run
  deleteUnlisted: false

# Restrict the port between the nodes to the nodes
networkPolicy:
  enabled: true

ingress:
  enabled: false
  className: ""
  # The nodes serve HTTPS, and pushes are large. The defaults tell this to ingress-nginx
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-body-size: "0"
  # Tell Traefik 3.4 or later to use HTTPS for the nodes, and to trust their CA
  traefik: false
  # The Secret with the certificate for `hosts`. Default: the one of `certificate`
  tlsSecret: ""

# A route of the Gateway API
httpRoute:
  enabled: false
  # The Gateways to attach to, as in [{name: public, namespace: gateways}]
  parentRefs: []
  # A ConfigMap with the CA of the nodes' certificate under the key ca.crt. Default: the one that the nodes create.
  # With a `certificate` of your own, the default is the system's CAs
  authority: ""

# Addresses or networks of the Ingress controller or Gateway, as in [10.42.7.0/24]. The nodes trust them to report the
# address of each client
trustedProxies: []

# The proxy through which nodes reach upstreams and issuers, and backups their bucket. It is never used between the parts of
# Flotilla, for the API server, or for names that end with .svc
proxy:
  # As in http://proxy.example.com:3128
  httpProxy: ""
  httpsProxy: ""
  # Domains, addresses and networks to reach directly, separated by commas
  noProxy: ""

# Certificate authorities that nodes and backups trust besides the public ones. Set one of the two values. All keys are read,
# as PEM files
caBundle:
  configMap: ""
  secret: ""

# ServiceMonitor and alerts for the Prometheus Operator, and a dashboard for Grafana
monitoring:
  enabled: false
  # Labels by which your Prometheus selects them, as in {release: kube-prometheus-stack}
  labels: {}

# Images of other registries. See docs/upstreams.md
upstreams:
  # A Secret of type kubernetes.io/dockerconfigjson with accounts there. Each node has it as
  # /etc/flotilla/upstreams/config.json
  credentials: ""
  # An image with `cp` and a directory /helpers. The nodes get the static programs docker-credential-NAME in it
  helperImage: ""

# The registry's documents, as a list or as one text. The nodes apply them whenever they change, and delete those that are gone.
# `[]` deletes all that came from here, and null changes nothing. See docs/gitops.md
documents: null

# The job that waits until they are applied, and fails the release on a mistake. Without rbac.create, it applies them itself. The
# pod of `helm test` uses the last three values, too
documentsJob:
  enabled: true
  # Where it reaches the nodes. Needed with a certificate of your own
  url: ""
  podLabels: {}
  podAnnotations: {}

# Secrets whose keys documents can name
secretFiles:
  # A Secret with the client secrets for single sign-on. See docs/sign-on.md
  issuers: ""
  # A Secret with the URLs, tokens and keys of webhooks. See docs/hooks.md
  hooks: ""
  # A Secret with the logins at the sites that this one follows. See docs/second-site.md
  follow: ""

# Regular backups of everything, to an S3 bucket or a volume. See docs/backup.md
backup:
  enabled: false
  # In the format of cron, in the time zone of the cluster's controllers (usually UTC)
  schedule: "30 2 * * *"
  # Where to write, as in s3://BUCKET/PREFIX
  bucket: ""
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless it is Amazon's, AWS_ENDPOINT_URL
  credentials: ""
  # Instead of a bucket: a PersistentVolumeClaim. Use a disk that does not fail together with those of the registry
  claim: ""
  # How many backups to keep
  keep: 14
  # When to read the whole archive to find damage, in the same format as `schedule`. Empty: never
  verifySchedule: ""
  # Whether a newly founded cluster restores itself from the archive. It does nothing to one that exists. See docs/restore.md
  restore: false
  # The same for a test, which leaves backups, hooks and following off
  rehearsal: false
  # Further options of `flotilla import`, such as [--first=prod/**, --revision=48211]
  restoreOptions: []
  # An existing ServiceAccount, such as one with an IAM role for the bucket. The pods get no token for the API server
  serviceAccountName: ""
  # Default: requests of 50m CPU and 128Mi of memory
  resources: {}
  # Default: that of the nodes, or none with a claim. The pods have the tolerations of the nodes
  nodeSelector: {}
  # Where to reach the registry. Required with a `certificate` of your own
  url: ""
  podLabels: {}
  podAnnotations: {}

# Webhooks that decide which images may run in this cluster. `scanner.enabled` installs them, too. See docs/admission.md
admission:
  enabled: false
  # What happens to new pods while no node can decide: they are not checked (Ignore) or denied (Fail). Change this to Fail
  # once the registry runs. Before that, Fail could keep its own volumes from being created
  failurePolicy: Ignore
  # Namespaces to exclude, besides kube-system and the registry's own. Name everything that the registry needs to start,
  # such as the namespaces of network and storage drivers. Otherwise the cluster may not start after a power cut
  excludedNamespaces: []
  # On AKS: also exclude the namespaces that Azure manages, by their label. Default: as in the installed webhooks
  excludeAksNamespaces: null
  # Only these addresses or networks may call the webhooks: those from which the API server reaches pods, such as [10.0.0.0/28]
  callers: []
  # The cluster's certificate authority, as `flotilla ca` prints it. The nodes then do not change the webhook configurations,
  # so this needs `callers`
  caBundle: ""

# Scan images with Trivy, so that a policy can deny vulnerable ones. See docs/vulnerabilities.md. Its pod also uses
# nodeSelector, tolerations and priorityClassName
scanner:
  enabled: false
  # Install the webhooks of `admission`, without which no policy is enforced
  webhooks: true
  # Where to reach the registry. With a `certificate` of your own, set this, documentsJob.url or backup.url
  url: ""
  # A ConfigMap with the CA of the nodes' certificate under the key ca.crt. Default: the one that the nodes create.
  # With a `certificate` of your own, the default is the public CAs and caBundle
  authority: ""
  # Further options of `flotilla scanner run`, such as [--max-time=30m]
  options: []
  podLabels: {}
  podAnnotations: {}
  trivy:
    # An image with `trivy` in its PATH. Name it by its digest. Default: the official image of Trivy 0.76.1
    image: ""
    # A PersistentVolumeClaim for the databases, and for images while they are scanned. Default: the worker node's disk
    claim: ""
    # Default: requests of 100m CPU, 2Gi of memory and, without a claim, 10Gi of ephemeral storage
    resources: {}
    # Trivy's variables, such as TRIVY_DB_REPOSITORY, and the files that they name. See docs/reference/signatures-and-scans.md
    extraEnv: []
    extraVolumes: []
    extraVolumeMounts: []

# Instead of a registry, install only a reporter, which tells a registry elsewhere what this cluster runs. See
# docs/install/reporter.md. Of the other values, it uses image, rbac.create, proxy, caBundle, podSecurityContext, securityContext,
# commonLabels, podLabels, podAnnotations, extraEnv, nodeSelector, tolerations, affinity and priorityClassName
reporter:
  # The name of this cluster in the registry's documents. Leave it empty for a registry
  cluster: ""
  # The registry, as in https://registry.example.com
  url: ""
  # A Secret with ROBOT:TOKEN under the key user. Default: no login
  credentials: ""
  # A ConfigMap with the CA of the registry's certificate under the key ca.crt. Default: the public CAs
  authority: ""
  # Default: requests of 10m CPU and 64Mi of memory
  resources: {}

# Let only one node be evicted at a time. Nodes that are not ready can always be evicted
podDisruptionBudget:
  enabled: true

# For the pods of the nodes and of backups. In OpenShift, set the three ids to null. If you change runAsUser later, change
# fsGroup, too: only then does Kubernetes give the new user access to the existing files
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# For their containers. Unless you override it, they have a read-only root, no capabilities and no privilege escalation
securityContext: {}

# Labels for all objects of the chart, and for the pods of the nodes and of backups. Volumes do not get them
commonLabels: {}

# The remaining values are for the pods of the nodes
serviceAccount:
  create: true
  # Default: the name of the other objects
  name: ""
  annotations: {}
podLabels: {}
podAnnotations: {}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
nodeSelector: {}
tolerations: []
# Unless this has a podAntiAffinity, the pods prefer different worker nodes
affinity: {}
# Default: spread over zones and worker nodes if possible. An entry without a labelSelector selects the nodes.
# strictSpreading adds its own
topologySpreadConstraints: []
priorityClassName: ""
