kind: settings
history: 2weeks
garbage_grace: 1h 30m
collect_untagged:
- repositories: ci/**
  after: 14days
- {repositories: "**", after: 1y}
---
kind: retention
rules:
- repositories: "ci/*"
  keep_newest: 1
  keep_for: 86400s
  history: 1day
quotas:
- {repositories: "ci/**", limit: 50GiB}
- {repositories: team/app, limit: 5 gb}
- {repositories: public/base, limit: 1}
