kind: access
delegations:
  - {name: payments, path: payments, owners: ["group:payments-leads"]}
  - {name: shop, path: shop, owners: ["group:shop-leads"]}
  - {name: platform, path: platform, owners: ["group:platform-leads", "user:alice"]}
  - {name: data-science, path: data-science, owners: ["group:data-leads"]}
  - {name: mobile, path: mobile, owners: ["group:mobile-leads"]}
  - {name: identity, path: identity, owners: ["group:identity-leads"]}
rules:
  - {who: [anonymous], may: pull, repositories: ["platform/**", "hub/**", "payments/sandbox/**"]}
  - {who: ["group:security"], may: audit}
  - {who: ["group:security"], may: pull, repositories: ["**"]}
  - {who: ["robot:ci"], may: manage, repositories: ["**"]}
---
kind: access
name: shop
rules:
  - {who: ["group:shop-developers"], may: push, repositories: ["shop/**"]}
  - {who: ["group:support"], may: pull, repositories: ["shop/frontend", "shop/cart"]}
---
kind: retention
rules:
  - {repositories: "shop/**", keep_newest: 20, keep_for: 30d, keep_tags: ["v*"]}
quotas:
  - {repositories: "payments/**", limit: 100MiB}
  - {repositories: "shop/**", limit: 1GiB}
---
kind: retention
name: payments
rules:
  - {repositories: "payments/builds/**", keep_newest: 100, keep_for: 7d}
---
kind: policy
name: production
mode: enforce
namespaces: [default]
default: deny
rules:
  - name: ready-for-production
    images: ["*/shop/**", "*/platform/**"]
    verb: approve
---
kind: cluster
name: production-eu
report_every: 15m
---
# Nothing listens there.
kind: hook
name: deployer
url: http://127.0.0.1:1/events
repositories: ["shop/**"]
