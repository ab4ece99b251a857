# ours
---
kind: settings
history: 3650d
registry_names: [reg.example]
immutable_tags:
- {name: works, repositories: prod/**, tags: v*}
- {name: a, repositories: Prod/**, tags: 'rel, v*'}
- {name: b, repositories: reg.example/prod/**, tags: 'app:r*'}
- {name: c, repositories: prod/**, tags: 'r* '}
- {name: d, repositories: '', tags: ''}
collect_untagged: [{repositories: /prod/**, after: 1M}]
missing_content: [{repositories: prod/, mode: all}, {repositories: 'https://a/b', mode: all}]
replicas: [{repositories: prod//app, replicas: 1}, {repositories: 'prod/app:v1', replicas: 1}]
workloads: {argoproj.io/Rollout: /spec/template}
upstreams: [{images: quay.io/**, repositories: quay/**, url: 'http://127.0.0.1:1', fresh_for: 5M, credentials: config.json}]
---
kind: retention
rules: [{repositories: 'shop/.*', keep_tags: ['v*, latest', ' v*', '^v.*$']}]
quotas: [{repositories: tiny/**, limit: 50}, {repositories: closed, limit: 0}]
---
kind: access
rules: [{who: [anonymous], may: pull, repositories: [/public/**, prod/**]}]
---
kind: policy
name: evil
mode: enforce
default: approve
namespaces: ['a,b', prod]
rules: [{images: [ghcr.io/evil/, ghcr.io//evil/**, 'ghcr.io/evil/app:v1 ', 'ghcr.io/a:v1,v2', ghcr.io/bad/**], verb: deny}]
