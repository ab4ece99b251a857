# A new installation on Amazon EKS. On Bottlerocket and in Auto Mode, also set nodeSetup.enabled to false.
strictSpreading: zones
# Create this class for the EBS driver first, with volumeBindingMode: WaitForFirstConsumer.
storage: {className: gp3}
# EKS removes the kubelet's plugin at each boot, so pods use a pull secret.
nodeSetup: {credentialProvider: false}
# A Service of the type LoadBalancer would otherwise get a public address. Which one counts depends on the controller.
service:
  annotations:
    service.beta.kubernetes.io/aws-load-balancer-internal: "true"
    service.beta.kubernetes.io/aws-load-balancer-scheme: internal
