{kind: follow, name: b, urls: ['$URL_B'], repositories: [app], credentials_file: credentials}
