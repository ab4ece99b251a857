# A new installation on Talos Linux, which needs a default StorageClass first. Also set `hosts`.
strictSpreading: hosts
# Only the machine configuration can configure containerd. Give it the registry's CA, and pull from HOST:30500.
nodeSetup: {enabled: false}
service: {type: NodePort, nodePort: 30500}
