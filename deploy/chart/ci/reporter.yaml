image: {repository: other.example.com/flotilla, pullSecrets: [{name: other}]}
reporter:
  cluster: prod-eu
  url: https://registry.example.com
  credentials: flotilla-reporter
  authority: flotilla-reporter
proxy: {httpsProxy: "http://proxy.example.com:3128"}
caBundle: {configMap: company-ca}
commonLabels: {team: platform}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: system, operator: Exists}]
priorityClassName: platform
