# An example of the webhook configurations. `flotilla policy webhooks --webhook-ca FILE` prints them for your cluster, with your
# certificate authority, Service and `workloads`. To use this file instead, put the authority that signed the nodes'
# certificate into both caBundle fields (base64 of the PEM file).
#
# If the webhooks block your cluster, this command removes them:
#   kubectl delete validatingwebhookconfiguration,mutatingwebhookconfiguration flotilla
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: flotilla
  annotations: {admissions.enforcer/disabled: "true"}
webhooks:
  - name: pin.flotilla.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    # Images whose tag is not replaced are still checked by the other webhook.
    failurePolicy: Ignore
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    timeoutSeconds: 5
    clientConfig:
      service: {namespace: flotilla, name: flotilla, path: /admission/mutate, port: 8443}
      caBundle: ""
    # The registry, and everything that it needs, must be able to start while the registry is down.
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [flotilla, kube-system]}
    rules:
      - operations: [CREATE, UPDATE]
        apiGroups: [""]
        apiVersions: [v1]
        resources: [pods, pods/ephemeralcontainers, podtemplates, replicationcontrollers]
        scope: Namespaced
      - operations: [CREATE, UPDATE]
        apiGroups: [apps]
        apiVersions: [v1]
        resources: [deployments, replicasets, statefulsets, daemonsets]
        scope: Namespaced
      - operations: [CREATE, UPDATE]
        apiGroups: [batch]
        apiVersions: [v1]
        resources: [jobs, cronjobs]
        scope: Namespaced
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: flotilla
  annotations: {admissions.enforcer/disabled: "true"}
webhooks:
  - name: judge.flotilla.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    matchPolicy: Equivalent
    timeoutSeconds: 5
    clientConfig:
      service: {namespace: flotilla, name: flotilla, path: /admission/validate, port: 8443}
      caBundle: ""
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [flotilla, kube-system]}
    rules:
      - operations: [CREATE, UPDATE]
        apiGroups: [""]
        apiVersions: [v1]
        resources: [pods, pods/ephemeralcontainers, podtemplates, replicationcontrollers]
        scope: Namespaced
      - operations: [CREATE, UPDATE]
        apiGroups: [apps]
        apiVersions: [v1]
        resources: [deployments, replicasets, statefulsets, daemonsets]
        scope: Namespaced
      - operations: [CREATE, UPDATE]
        apiGroups: [batch]
        apiVersions: [v1]
        resources: [jobs, cronjobs]
        scope: Namespaced
