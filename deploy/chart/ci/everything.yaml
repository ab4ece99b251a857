image: {repository: registry.example.com/flotilla, tag: 0.18.0, pullSecrets: [{name: images}]}
hosts: [registry.example.com, 192.0.2.10]
storage: {size: 500Gi, className: fast}
settings: {FLOTILLA_RAFT_KEEP: 1000000, FLOTILLA_AUDIT_STDOUT: true}
service: {type: NodePort, nodePort: 30500, annotations: {example.com/owner: platform}}
certificate: {issuer: {name: letsencrypt, kind: ClusterIssuer}}
ingress: {enabled: true, className: nginx, tlsSecret: registry-tls}
httpRoute: {enabled: true, parentRefs: [{name: public, namespace: gateways}]}
monitoring: {enabled: true, labels: {release: prometheus}}
admission: {enabled: true, excludedNamespaces: [cert-manager, longhorn-system]}
upstreams: {credentials: hub}
secretFiles: {issuers: issuers, hooks: hooks, follow: follow}
backup: {enabled: true, restore: true, restoreOptions: ["--first=prod/**"], verifySchedule: "0 12 * * 0", bucket: "s3://backups/registry", credentials: backup, url: "https://registry.example.com"}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: storage, operator: Exists}]
priorityClassName: system-cluster-critical
scanner: {enabled: true, options: [--max-time=30m], trivy: {claim: trivy, extraEnv: [{name: TRIVY_PARALLEL, value: "2"}]}}
