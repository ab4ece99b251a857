# A new installation on k3s.
# For `ingress.enabled`. Also lift Traefik's limit of 60 seconds for uploads: see docs/reference/kubernetes.md.
ingress: {className: traefik, traefik: true}
