kind: retention
rules:
  - repositories: "ci/**"
    keep_newest: 1
    keep_tags: [main, "v2*"]
  - {repositories: team/app, keep_newest: 2, keep_tags: ["v?", "release-{1,2}.*"]}
  - {repositories: public/**, keep_pulled: 90d, keep_for: 30d}
quotas: []
