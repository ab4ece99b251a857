# A new installation on Google Kubernetes Engine. Also set `hosts`, and a `certificate` that the worker nodes trust.
strictSpreading: zones
storage: {className: premium-rwo}
# GKE's containerd does not read the files of node-setup, so worker nodes pull through an internal load balancer.
nodeSetup: {enabled: false}
service:
  type: LoadBalancer
  port: 443
  annotations: {networking.gke.io/load-balancer-type: Internal}
