# A new installation on Azure Kubernetes Service.
strictSpreading: zones
storage: {className: managed-csi-premium}
# The kubelet of each new worker node would need a restart, so pods use a pull secret.
nodeSetup: {credentialProvider: false}
admission: {excludeAksNamespaces: true}
