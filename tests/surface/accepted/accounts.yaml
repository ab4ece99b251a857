kind: user
name: alice
groups: [developers, admins]
password: $argon2id$v=19$m=19456,t=2,p=1$b2xkLXNhbHQtb2xkLXNhbHQ$2QeJ5XWrQb6ZK8bGJr2zkF5pXyJk4l0lqN1oN8m0uLw
---
kind: robot
name: ci
groups: ["builders"]
tokens:
  - {sha256: 9F86D081884C7D659A2FEAA0C55AD015A3BF4F1B2B0B822CD15D6C15B0F00A08, expires: "2099-01-31T00:00:00Z"}
  - sha256: 60303ae22b998861bce3b28f33eec1be758a213c86c93c076dbe9f558c11c752
---
kind: issuer
name: gitlab
url: https://gitlab.example.com
audience: registry.example.com
username: project_path
groups:
  - {name: deployers, claims: {ref: main, project_path: "infra/**"}}
---
kind: access
rules:
  - {who: ["group:builders"], may: push, repositories: ["ci/**"]}
  - {who: ["group:deployers", "user:gitlab/infra"], may: pull, repositories: ["**"]}
  - {who: [anonymous, "user:alice"], may: pull, repositories: ["public/**"]}
  - {who: ["robot:ci"], may: audit}
