# A production registry from values alone. Replace the names in example.com and acme, the addresses and the groups with yours.
# The image of Flotilla itself must come from another registry. The nodes' namespace can be restricted:
#   kubectl create namespace flotilla
#   kubectl label namespace flotilla pod-security.kubernetes.io/enforce=restricted
image: {repository: images.example.com/flotilla}

# Pass the file for your platform after this one, such as platforms/gke.yaml. Where there are zones, it spreads the nodes over them.

# To keep other pods from displacing the nodes, create a class of your own. GKE refuses system-cluster-critical here.
#   kubectl create priorityclass flotilla --value=1000000
# priorityClassName: flotilla

# Point this name at the load balancer. Clients must trust the CA in the ConfigMap flotilla-cluster.
hosts: [registry.example.com]
service:
  type: LoadBalancer
  port: 443
  externalTrafficPolicy: Local
  # Anonymous clients may pull through the caches below, so only private networks may connect.
  loadBalancerSourceRanges: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10]
  # Clouds would otherwise give the load balancer a public address. Each ignores the annotations of the others.
  annotations:
    networking.gke.io/load-balancer-type: Internal
    service.beta.kubernetes.io/azure-load-balancer-internal: "true"
    service.beta.kubernetes.io/aws-load-balancer-internal: "true"
    service.beta.kubernetes.io/aws-load-balancer-scheme: internal

# With this, a cluster that is rebuilt from Git keeps its CA:
#   flotilla secret new --name registry.example.com > cluster.secret
#   kubectl create secret generic flotilla-secret -n flotilla --from-file=cluster.secret
secret: {existing: flotilla-secret}

# Worker nodes get our own images, and those of the four mirrored registries, from the nodes. Only this namespace must be privileged:
#   kubectl create namespace flotilla-machines
#   kubectl label namespace flotilla-machines pod-security.kubernetes.io/enforce=privileged
nodeSetup:
  namespace: flotilla-machines
  registries: [registry.example.com, docker.io, ghcr.io, quay.io, registry.k8s.io]

admission: {enabled: true}

# This needs the Prometheus Operator.
monitoring: {enabled: true}

# kubectl create secret generic flotilla-backup -n flotilla --from-env-file=s3.env
backup: {enabled: true, bucket: "s3://acme-backups/registry", credentials: flotilla-backup}

# kubectl create secret generic flotilla-issuers -n flotilla --from-file=corp-client
secretFiles: {issuers: flotilla-issuers}

documents:
  # Mirrors: docker.io/library/nginx is cached as docker/library/nginx.
  - kind: settings
    registry_names: ["registry.example.com"]
    upstreams:
      - {images: "docker.io/**", repositories: "docker/**"}
      - {images: "ghcr.io/**", repositories: "ghcr/**"}
      - {images: "quay.io/**", repositories: "quay/**"}
      - {images: "registry.k8s.io/**", repositories: "k8s/**"}
    immutable_tags:
      - {name: releases, repositories: "payments/**", tags: "v*"}

  # People log in with the company's account, and get their groups from there.
  - kind: issuer
    name: corp
    url: https://sso.example.com/realms/acme
    audience: flotilla
    username: preferred_username
    login: {registry_url: "https://registry.example.com", secret: corp-client}
    groups:
      - {name: admins, claims: {groups: platform}}
      - {name: payments, claims: {groups: payments}}

  # Jobs of GitHub Actions on the main branch of acme/payments push without a stored secret.
  - kind: issuer
    name: github
    url: https://token.actions.githubusercontent.com
    audience: registry.example.com
    groups:
      - {name: payments-ci, claims: {repository: acme/payments, repository_owner_id: "1234567", ref: refs/heads/main}}

  # Everybody may use the mirrors. The payments team has its own rules below payments/.
  #
  # Access rules only decide about pulls. A pod of any namespace can run a private image that its worker node already has, unless the
  # API server has the admission plugin AlwaysPullImages. See docs/security.md.
  - kind: access
    delegations: [{name: payments, path: payments}]
    rules:
      - {who: [anonymous], may: pull, repositories: ["docker/**", "ghcr/**", "quay/**", "k8s/**"]}
  - kind: access
    name: payments
    rules:
      - {who: ["group:payments"], may: manage, repositories: ["payments/**"]}
      - {who: ["group:payments-ci"], may: push, repositories: ["payments/**"]}
      - {who: ["serviceaccount:payments/*"], may: pull, repositories: ["payments/**"]}

  # The mirrors forget what nobody has pulled for a month. Images that run are never deleted.
  - kind: retention
    delegations: [{name: payments, path: payments}]
    rules:
      - {repositories: "{docker,ghcr,quay,k8s}/**", keep_pulled: 30d}
    quotas:
      - {repositories: "payments/**", limit: 20GiB}
  - kind: retention
    name: payments
    rules:
      - {repositories: "payments/**", keep_newest: 50, keep_tags: ["v*"]}

  # Only warns at first. Change the mode to `enforce` once `flotilla running` shows nothing that it would deny.
  - kind: policy
    name: known-registries
    mode: warn
    default: deny
    rules:
      - images: ["registry.example.com/**", "images.example.com/flotilla"]
        verb: approve
      - images: ["docker.io/library/**", "ghcr.io/**", "quay.io/**", "registry.k8s.io/**"]
        verb: approve
