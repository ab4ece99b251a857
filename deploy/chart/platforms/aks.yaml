# A new installation on Azure Kubernetes Service.
strictSpreading: zones
storage: {className: managed-csi-premium}
# The kubelet of each new worker node would need a restart, so pods use a pull secret.
nodeSetup: {credentialProvider: false}
admission: {excludeAksNamespaces: true}
# A Service of the type LoadBalancer would otherwise get a public address.
service:
  annotations: {service.beta.kubernetes.io/azure-load-balancer-internal: "true"}
