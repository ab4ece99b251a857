# A new installation on Talos Linux, which needs a default StorageClass first. Also set `hosts`.
# Only the machine configuration can configure containerd. Give it the registry's CA, and pull from HOST:30500.
nodeSetup: {enabled: false}
# With `Local`, only worker nodes that have a registry pod would answer.
service: {type: NodePort, nodePort: 30500, externalTrafficPolicy: Cluster, loadBalancerSourceRanges: []}
