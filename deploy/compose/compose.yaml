# One node for a workstation or a CI server. docs/compose.md explains how to start it, docs/production.md how to run three nodes
name: flotilla
services:
  flotilla:
    image: localhost/flotilla:0.18.0
    # Also the name of the node
    hostname: flotilla
    restart: unless-stopped
    # To serve other machines, remove 127.0.0.1 here, and add the names that they use to FLOTILLA_TLS_NAMES. Do this
    # before the first start: later, other names need a new CA (docs/cluster-secret.md)
    ports: ["127.0.0.1:5000:5000"]
    environment:
      FLOTILLA_TLS_NAMES: localhost,127.0.0.1
      # For the commands that you run in the container
      FLOTILLA_SECRET_FILE: /var/lib/flotilla/cluster.secret
    volumes: ["data:/var/lib/flotilla"]
    healthcheck:
      test: [CMD, /flotilla, cluster, status]
      start_period: 30s
    # Longer than FLOTILLA_SHUTDOWN_TIMEOUT, which is 20s by default
    stop_grace_period: 60s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
volumes:
  data:
