# Tells a Flotilla registry which images this cluster uses. Rendered from deploy/chart by `make manifests`.
# In a copy, replace the names that begin with "my-". docs/install/reporter.md has all steps.
---
# Source: flotilla/templates/reporter.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: flotilla-reporter
  namespace: flotilla-reporter
  labels:
    app.kubernetes.io/instance: flotilla-reporter
    app.kubernetes.io/name: flotilla-reporter
    app.kubernetes.io/part-of: flotilla
    app.kubernetes.io/version: 0.18.0
automountServiceAccountToken: false
---
# Source: flotilla/templates/reporter.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: flotilla-reporter:flotilla-reporter
  labels:
    app.kubernetes.io/instance: flotilla-reporter
    app.kubernetes.io/name: flotilla-reporter
    app.kubernetes.io/part-of: flotilla
    app.kubernetes.io/version: 0.18.0
rules:
  # The images in use, and the platforms of the machines.
  - apiGroups: [""]
    resources: [nodes, pods, podtemplates, replicationcontrollers]
    verbs: [list]
  - apiGroups: [apps]
    resources: [deployments, statefulsets, daemonsets, replicasets, controllerrevisions]
    verbs: [list]
  - apiGroups: [batch]
    resources: [jobs, cronjobs]
    verbs: [list]
  # This namespace identifies the cluster.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
  # Whether the cluster calls the registry's webhooks.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations]
    resourceNames: [flotilla]
    verbs: [get]
---
# Source: flotilla/templates/reporter.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: flotilla-reporter:flotilla-reporter
  labels:
    app.kubernetes.io/instance: flotilla-reporter
    app.kubernetes.io/name: flotilla-reporter
    app.kubernetes.io/part-of: flotilla
    app.kubernetes.io/version: 0.18.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: flotilla-reporter:flotilla-reporter
subjects:
  - {kind: ServiceAccount, name: flotilla-reporter, namespace: flotilla-reporter}
---
# Source: flotilla/templates/reporter.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flotilla-reporter
  namespace: flotilla-reporter
  labels:
    app.kubernetes.io/instance: flotilla-reporter
    app.kubernetes.io/name: flotilla-reporter
    app.kubernetes.io/part-of: flotilla
    app.kubernetes.io/version: 0.18.0
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: flotilla-reporter
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: flotilla-reporter
        app.kubernetes.io/name: flotilla-reporter
        app.kubernetes.io/part-of: flotilla
        app.kubernetes.io/version: 0.18.0
    spec:
      serviceAccountName: flotilla-reporter
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: reporter
          image: my-images.invalid/flotilla:0.18.0
          args: [reporter, run]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - {name: FLOTILLA_CLUSTER, value: "my-cluster"}
            - {name: FLOTILLA_URL, value: "https://my-registry.invalid"}
            - {name: FLOTILLA_USER, valueFrom: {secretKeyRef: {name: "flotilla-reporter", key: user}}}
            - {name: FLOTILLA_CA, value: /etc/flotilla/authority/ca.crt}
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: authority
              mountPath: /etc/flotilla/authority
              readOnly: true
      volumes:
        - name: authority
          configMap:
            name: "flotilla-reporter"
            optional: true
