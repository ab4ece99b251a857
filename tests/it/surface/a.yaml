{kind: settings, registry_names: [reg.example]}
---
{kind: retention, rules: [{repositories: app, keep_newest: 1}]}
---
{kind: policy, name: shop, mode: enforce, default: deny, rules: [{name: ours, images: ['reg.example/**'], verb: approve}]}
---
{kind: cluster, name: edge}
---
{kind: hook, name: receiver, url: '$STAND_IN/events', repositories: [quiet]}
