# A team that may not create ClusterRoles, and names its objects itself.
image: {repository: registry.example.com/flotilla, pullPolicy: IfNotPresent}
fullnameOverride: images
serviceAccount: {name: registry}
secret: {existing: cluster-secret}
rbac: {listWorkloads: false, reviewAccess: false, resize: false}
retention: {reporter: prod-eu}
nodeSetup: {enabled: false}
service: {type: LoadBalancer, port: 443, loadBalancerSourceRanges: [192.0.2.0/24]}
documents: []
documentsJob: {enabled: false}
