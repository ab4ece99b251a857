{"kind": "settings", "history": "60s", "immutable_tags": [{"name": "releases", "repositories": "team/**", "tags": "v*"}]}
--- # JSON and YAML in one file
# Nobody else.
kind: access
rules: []
