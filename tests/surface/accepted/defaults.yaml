kind: settings
