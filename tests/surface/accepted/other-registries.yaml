kind: settings
upstreams:
  - {images: "docker.io/**", repositories: "docker/**", url: "http://127.0.0.1:1"}
  - images: quay.io/team/**
    repositories: quay/**
    url: http://127.0.0.1:1/
    credentials: /etc/flotilla/upstreams/config.json
    fresh_for: 1h
    min_age: 7d
  - {images: "ghcr.io/**", repositories: "ghcr/**", url: "http://127.0.0.1:1", credentials: "env:GHCR_CREDENTIALS"}
registry_names: [registry.example.com, "registry.example.com:5000"]
