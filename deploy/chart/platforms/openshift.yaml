# A new installation on OpenShift. Also set `hosts`, and a `certificate` that the worker nodes trust.
# In a cloud, set strictSpreading to `zones`.
# OpenShift assigns the ids.
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
# node-setup cannot configure CRI-O, so worker nodes pull through a passthrough Route or a load balancer.
nodeSetup: {enabled: false}
