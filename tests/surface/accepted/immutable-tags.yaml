# Our rules for storage.
kind: settings
immutable_tags:
  - {name: releases, repositories: "{team,prod}/**", tags: "v[0-9]*"}
  - {name: "The base images", repositories: public/*, tags: "*"}
missing_content:
  - {repositories: "mirror/children/**", mode: children}
  - {repositories: "mirror/**", mode: all}
replicas:
  - {repositories: "mirror/**", replicas: 2}
replace_lost_nodes: true
history: 7d
garbage_grace: 1d
