"""Validates the documents in the manual, and some typical mistakes, against docs/schemas/document.json."""

import json
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import yaml
from jsonschema import Draft7Validator

ROOT = Path(__file__).resolve().parents[3]
POLICY = "kind: policy, name: a, mode: warn, default: deny"

ACCEPTED = [
    "{kind: settings, upstreams: null, history: 1h 30m}",
    "{kind: retention, quotas: [{repositories: a, limit: 5000000000}, {repositories: b, limit: 1.5 GB}]}",
    f"{{{POLICY}, pin: off}}",
]

REFUSED = [
    "{name: a}",
    "{kind: Policy}",
    "{kind: policy, name: a, default: deny}",
    "{kind: settings, upstream: []}",
    "{kind: settings, history: 7}",
    "{kind: settings, history: '7'}",
    "{kind: settings, upstreams: [{images: docker.io, repositories: 'hub/**'}]}",
    "{kind: settings, replicas: [{repositories: a, replicas: 0}]}",
    "{kind: access, rules: [{who: [alice], may: audit}]}",
    "{kind: access, rules: [{who: 'user:alice', may: audit}]}",
    "{kind: access, rules: [{who: [anonymous], may: read}]}",
    "{kind: retention, rules: [{repositories: [a], keep_newest: 1}]}",
    "{kind: retention, quotas: [{repositories: a, limit: large}]}",
    "{kind: user, name: alice, password: secret}",
    "{kind: signer, name: Release, key: a}",
    "{kind: block, name: a, image: 'a:1', reason: a, digests: ['sha256:12']}",
    f"{{{POLICY}, rules: [{{images: ['**'], verb: allow}}]}}",
    f"{{{POLICY}, rules: [{{images: ['**'], verb: {{require: {{signed: null}}}}}}]}}",
    f"{{{POLICY}, rules: [{{images: ['**'], verb: {{require: {{exist: true}}}}}}]}}",
]


class Loader(yaml.SafeLoader):
    """Reads `off` and times as strings, as YAML 1.2 and editors do."""


Loader.add_constructor("tag:yaml.org,2002:bool", lambda _, node: {"true": True, "false": False}.get(node.value, node.value))
Loader.add_constructor("tag:yaml.org,2002:timestamp", lambda _, node: node.value)


def examples() -> Iterator[tuple[str, dict]]:
    for page in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]:
        for block in re.findall(r"```yaml\n(.*?)```", page.read_text(), re.DOTALL):
            # The kinds of Kubernetes begin with a capital.
            if re.search(r"^kind: [a-z]", textwrap.dedent(block), re.MULTILINE):
                yield from ((page.name, document) for document in yaml.load_all(textwrap.dedent(block), Loader))


schema = json.loads((ROOT / "docs/schemas/document.json").read_text())
Draft7Validator.check_schema(schema)
validator = Draft7Validator(schema)
valid = [*examples(), *((text, yaml.load(text, Loader)) for text in ACCEPTED)]
faults = [f"{place}: {error.message}" for place, document in valid for error in validator.iter_errors(document)]
faults += [f"accepted: {text}" for text in REFUSED if validator.is_valid(yaml.load(text, Loader))]
faults += [f"no example of {kind}" for kind in schema["definitions"].keys() - {document["kind"] for _, document in valid}]
sys.exit("\n".join(faults) or None)
