kind: access
rules:
  - {who: [anonymous], may: pull, repositories: ["public/**"]}
  - {who: ['user:alice', 'robot:ci'], may: push, repositories: ['team/**', public/base]}
  - who: ["serviceaccount:ci/*"]
    may: manage
    repositories: ["**"]
