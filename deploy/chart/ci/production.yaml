# A production registry from values alone. Replace the names in example.com and the groups with yours.
# The image of Flotilla itself must come from another registry.
image: {repository: images.example.com/flotilla}
hosts: [registry.example.com]
admission: {enabled: true}
monitoring: {enabled: true}

# kubectl create secret generic flotilla-issuers -n flotilla --from-file=corp-client
secretFiles: {issuers: flotilla-issuers}

documents:
  # Mirrors: docker.io/library/nginx is cached as docker/library/nginx.
  - kind: settings
    registry_names: ["registry.example.com:5000", "flotilla.flotilla.svc:5000"]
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
    login: {registry_url: "https://registry.example.com:5000", secret: corp-client}
    groups:
      - {name: admins, claims: {groups: platform}}
      - {name: payments, claims: {groups: payments}}

  # Everybody may use the mirrors. The payments team has its own rules below payments/.
  - kind: access
    delegations: [{name: payments, path: payments}]
    rules:
      - {who: [anonymous], may: pull, repositories: ["docker/**", "ghcr/**", "quay/**", "k8s/**"]}
  - kind: access
    name: payments
    rules:
      - {who: ["group:payments"], may: manage, repositories: ["payments/**"]}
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
      - images: ["registry.example.com:5000/**", "flotilla.flotilla.svc:5000/**", "docker.io/library/**", "registry.k8s.io/**"]
        verb: approve
