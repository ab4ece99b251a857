kind: access
name: payments
rules:
  - {who: ["user:max"], may: manage, repositories: ["payments/**"]}
  - {who: ["user:paula", "robot:payments.ci"], may: push, repositories: ["payments/**"]}
  - {who: ["group:support", "robot:payments.deploy"], may: pull, repositories: ["payments/**"]}
