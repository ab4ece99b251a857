image: {repository: registry.example.com/flotilla}
replicas: 5
hosts: [registry.example.com]
nodeSetup: {registries: ["registry.example.com:5000", quay.io], before: ["http://$(NODE_IP):30020"]}
podsMayPull: true
monitoring: {enabled: true}
backup: {enabled: true, claim: backup, keep: 30, restore: true}
