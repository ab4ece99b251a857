# Examples of `flotilla dev`. These groups have no members.
kind: access
delegations:
  - {name: example-shop, path: example-shop, owners: ["group:example-shop-leads"]}
  - {name: example-payments, path: example-payments, owners: ["group:example-payments-leads"]}
  - {name: example-platform, path: example-platform, owners: ["group:example-platform-leads"]}
---
# An example of `flotilla dev`.
kind: access
name: example-shop
rules:
  - {who: ["group:example-shop-developers"], may: push, repositories: ["example-shop/**"]}
  - {who: ["robot:example-shop.ci"], may: push, repositories: ["example-shop/**"]}
  - {who: ["robot:example-shop.deploy"], may: pull, repositories: ["example-shop/**"]}
  - {who: ["group:example-support"], may: pull, repositories: ["example-shop/frontend"]}
---
# An example of `flotilla dev`.
kind: access
name: example-payments
rules:
  - {who: ["group:example-payments-developers"], may: pull, repositories: ["example-payments/**"]}
  - {who: ["robot:example-payments.ci"], may: push, repositories: ["example-payments/staging/**"]}
---
# An example of `flotilla dev`.
kind: access
name: example-platform
rules:
  - {who: ["group:example-platform-engineers"], may: manage, repositories: ["example-platform/**"]}
  - {who: ["group:example-shop-developers"], may: pull, repositories: ["example-platform/base"]}
---
# Examples of `flotilla dev`.
kind: retention
quotas:
  - {repositories: "example-shop/**", limit: 512KiB}
  - {repositories: "example-payments/**", limit: 1MiB}
---
# An example of `flotilla dev`.
kind: retention
name: example-shop
rules:
  - {repositories: "example-shop/previews/**", keep_newest: 20, keep_for: 14d}
