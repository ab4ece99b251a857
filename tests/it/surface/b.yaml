{kind: access, rules: [{who: ['group:team'], may: pull, repositories: ['**']}]}
---
{kind: follow, name: a, urls: ['$URL_A'], repositories: [app]}
