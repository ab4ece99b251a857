---
# Comments,
---

kind: "settings"   # quotes,
"history": 8d
immutable_tags: [
  {name: 'all', repositories: '**', tags: '*'},
]
workloads: {}
---
name: anchors
kind: policy
mode: warn
default: deny
rules:
- images: &images
    - registry.example.com/team/**
  verb: approve
- images: *images
  verb:
    require:
      immutable_tag: yes
...
