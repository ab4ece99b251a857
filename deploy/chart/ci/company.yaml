# A cluster that assigns the ids of users, has both IP families, and reaches the internet through a proxy.
image: {repository: registry.example.com/flotilla}
hosts: [registry.example.com, "2001:db8::10"]
certificate: {secret: registry-tls}
service: {ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv6, IPv4]}
ingress: {enabled: true}
trustedProxies: [10.42.7.0/24, "fd00:7::/64"]
proxy: {httpsProxy: "http://flotilla:$(PROXY_PASSWORD)@proxy.example.com:3128", noProxy: ".corp.example,10.0.0.0/8"}
caBundle: {configMap: company-ca}
monitoring: {enabled: true}
admission: {enabled: true}
backup:
  enabled: true
  bucket: s3://backups/registry
  credentials: backup
  url: https://images.example.com:5000
  podLabels: {sidecar.istio.io/inject: "false"}
  podAnnotations: {linkerd.io/inject: disabled}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
securityContext: {seLinuxOptions: {level: "s0:c26,c5"}}
commonLabels: {team: platform, tier: base}
serviceAccount: {annotations: {example.com/owner: platform}}
podLabels: {tier: storage}
podAnnotations: {traffic.sidecar.istio.io/excludeInboundPorts: "5000,7000,8443"}
extraEnv: [{name: PROXY_PASSWORD, valueFrom: {secretKeyRef: {name: proxy, key: password}}}]
extraEnvFrom: [{secretRef: {name: upstream-logins}}]
extraVolumes: [{name: policies, configMap: {name: policies}}]
extraVolumeMounts: [{name: policies, mountPath: /etc/flotilla/policies}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: storage, operator: Exists}]}]
topologySpreadConstraints: [{topologyKey: example.com/rack, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}]
