"""Checks rendered manifests: the schemas of Kubernetes, the profile `restricted`, and the webhooks."""

import json
import sys

import kubernetes_validate
import yaml

VERSIONS = ["1.33", "1.35", "1.37"]

# Kinds of other projects, for which there is no schema here.
OTHERS = {"Certificate", "Issuer", "HTTPRoute", "BackendTLSPolicy", "ServiceMonitor", "PrometheusRule", "ServersTransport"}

VOLUMES = {"configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret"}


def pod_template(document):
    spec = document.get("spec", {})
    return spec.get("jobTemplate", {}).get("spec", spec).get("template")


def check_restricted(pod):
    """https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted"""
    assert not {"hostNetwork", "hostPID", "hostIPC"} & pod.keys(), "the pod uses namespaces of its host"
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"].get("runAsUser") != 0
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for volume in pod["volumes"]:
        assert volume.keys() - {"name"} <= VOLUMES, f"{volume} is not allowed"
    for container in pod["containers"] + pod.get("initContainers", []):
        context = container["securityContext"]
        assert context["allowPrivilegeEscalation"] is False
        assert context["capabilities"] == {"drop": ["ALL"]}
        assert not any("hostPort" in port for port in container.get("ports", []))


def check_node_setup(pod):
    """It can write to the machines, so it must know no secret, and never gets the token of the nodes."""
    assert pod["automountServiceAccountToken"] is False or pod["serviceAccountName"].endswith("-node-setup")
    assert not any("secret" in volume for volume in pod["volumes"])
    variables = [variable["name"] for variable in pod["containers"][0]["env"]]
    if "FLOTILLA_BEFORE" in variables:
        assert variables.index("NODE_IP") < variables.index("FLOTILLA_BEFORE"), "only earlier variables are expanded"


def check_scanner(pod: dict) -> None:
    """Trivy gets neither the key nor a token, and cannot see the scanner's process."""
    trivy = next(container for container in pod["containers"] if container["name"] == "trivy")
    assert pod["automountServiceAccountToken"] is False
    assert "shareProcessNamespace" not in pod
    secrets = {volume["name"] for volume in pod["volumes"] if "secret" in volume} - {"ca-bundle"}
    assert secrets == {"key"}
    assert not secrets & {mount["name"] for mount in trivy["volumeMounts"]}


def rules(webhooks):
    """What a webhook configuration says, without the names and certificates of an installation."""
    left_out = ("clientConfig", "namespaceSelector")
    return [{key: value for key, value in webhook.items() if key not in left_out} for webhook in webhooks]


def check(document, expected):
    kind = document["kind"]
    assert kind != "Secret", "manifests must not contain secrets"
    if kind not in OTHERS:
        for version in VERSIONS:
            kubernetes_validate.validate(document, version, strict=True)
    if kind == "Pod":
        check_restricted(document["spec"])
    if kind in ("CronJob", "Job"):
        check_restricted(pod_template(document)["spec"])
    if kind == "DaemonSet":
        check_node_setup(document["spec"]["template"]["spec"])
    if kind in ("StatefulSet", "Deployment"):
        check_restricted(document["spec"]["template"]["spec"])
    if kind == "Deployment" and document["metadata"]["name"].endswith("-scanner"):
        check_scanner(pod_template(document)["spec"])
    if kind in expected:
        webhooks = rules(document["webhooks"])
        if kind == "ValidatingWebhookConfiguration":
            if webhooks[0]["failurePolicy"] == "Ignore":
                assert webhooks.pop() == webhooks[0] | {"name": "second.judge.flotilla.dev"}, "the check is not repeated"
            assert webhooks[0].pop("failurePolicy") in ("Fail", "Ignore")
            expected[kind][0].pop("failurePolicy", None)
        assert webhooks == expected[kind], "differs from deploy/admission/webhooks.yaml"


def config_maps(documents: list[dict]) -> list[dict[str, str]]:
    """The contents of all ConfigMaps."""
    return [document["data"] for document in documents if document["kind"] == "ConfigMap"]


def settings(documents: list[dict]) -> dict[str, str]:
    """The variables of the nodes."""
    return next(data for data in config_maps(documents) if "FLOTILLA_SHUTDOWN_TIMEOUT" in data)


def check_grace_period(documents):
    """The hook, the wait for the other nodes, running requests and the last answers must fit into the grace period."""
    pod = next(document for document in documents if document["kind"] == "StatefulSet")["spec"]["template"]["spec"]
    hook = pod["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    requests = int(settings(documents)["FLOTILLA_SHUTDOWN_TIMEOUT"].removesuffix("s"))
    assert hook + 2 * requests + 15 <= pod["terminationGracePeriodSeconds"], "the grace period is too short"


def selectors(value):
    """The labels by which anything in a document selects something else."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if key == "matchLabels" or (key == "selector" and "matchLabels" not in inner):
                yield from inner
            else:
                yield from selectors(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from selectors(inner)


def check_company(documents):
    """What the values in ci/company.yaml must lead to."""
    kinds = {document["kind"]: document for document in documents}
    for document in documents:
        assert document["metadata"]["labels"]["team"] == "platform", document["metadata"]
    with open("deploy/chart/dashboard.json") as file:
        assert [json.loads(data["flotilla.json"]) for data in config_maps(documents) if "flotilla.json" in data] == [json.load(file)]
    assert not {"team", "tier"} & set(selectors(documents)), "a selector must not change with the labels"
    assert kinds["StatefulSet"]["spec"]["volumeClaimTemplates"][0]["metadata"] == {"name": "data"}
    assert settings(documents)["FLOTILLA_TRUSTED_PROXIES"] == "10.42.7.0/24,fd00:7::/64"
    for kind, registry, tier in [("StatefulSet", "registry.example.com", "storage"), ("CronJob", "images.example.com", "base")]:
        template = pod_template(kinds[kind])
        pod, container = template["spec"], template["spec"]["containers"][0]
        assert template["metadata"]["labels"]["tier"] == tier
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & pod["securityContext"].keys()
        variables = {variable["name"]: variable.get("value") for variable in container["env"]}
        assert {"localhost", ".svc", registry, ".corp.example"} <= set(variables["NO_PROXY"].split(","))
        mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        assert variables["SSL_CERT_DIR"].split(":") == ["/etc/ssl/certs", mounts["ca-bundle"]]
        assert {volume["name"] for volume in pod["volumes"]} == mounts.keys() - {"data"}
    pod = pod_template(kinds["StatefulSet"])["spec"]
    variables = [variable["name"] for variable in pod["containers"][0]["env"]]
    assert variables.index("PROXY_PASSWORD") < variables.index("HTTPS_PROXY"), "only earlier variables are expanded"
    assert pod["affinity"].keys() == {"nodeAffinity", "podAntiAffinity"}
    assert [spread["labelSelector"] for spread in pod["topologySpreadConstraints"]] == 2 * [kinds["StatefulSet"]["spec"]["selector"]]


def check_reporter(documents):
    """It has nothing of a registry, can only read, and reaches the registry through the proxy."""
    assert [document["kind"] for document in documents] == ["ServiceAccount", "ClusterRole", "ClusterRoleBinding", "Deployment"]
    _, role, _, deployment = documents
    for rule in role["rules"]:
        assert rule["verbs"] == (["get"] if "resourceNames" in rule else ["list"]), rule
    pod = pod_template(deployment)["spec"]
    container = pod["containers"][0]
    assert [volume["name"] for volume in pod["volumes"]] == [mount["name"] for mount in container["volumeMounts"]]
    variables = {variable["name"]: variable.get("value") for variable in container["env"]}
    assert variables["FLOTILLA_URL"].removeprefix("https://") not in variables.get("NO_PROXY", "")


for name in sys.argv[1:]:
    with open("deploy/admission/webhooks.yaml") as file:
        expected = {document["kind"]: rules(document["webhooks"]) for document in yaml.safe_load_all(file)}
    with open(name) as file:
        documents = list(filter(None, yaml.safe_load_all(file)))
    for document in documents:
        try:
            check(document, expected)
        except Exception as problem:
            sys.exit(f"{name}: {document['kind']} {document['metadata']['name']}: {problem!r}")
    if name.endswith("/reporter.yaml"):
        check_reporter(documents)
    else:
        check_grace_period(documents)
    if name.endswith("/company.yaml"):
        check_company(documents)
