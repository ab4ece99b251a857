// An OpenID Connect issuer for tests: `node issuer.mjs PORT [CERTIFICATE KEY]`. The client `alice` gets signed tokens for
// any audience. It prints a line for each request.
import { readFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { Provider } from 'oidc-provider';

const port = Number(process.argv[2]);
const [cert, key] = process.argv.slice(3).map((file) => readFileSync(file));
const provider = new Provider(`${cert ? 'https' : 'http'}://127.0.0.1:${port}`, {
  clients: [{
    client_id: 'alice',
    client_secret: 'secret',
    grant_types: ['client_credentials'],
    redirect_uris: [],
    response_types: [],
  }],
  extraTokenClaims: () => ({ teams: ['ops', 'payments'] }),
  features: {
    clientCredentials: { enabled: true },
    devInteractions: { enabled: false },
    resourceIndicators: {
      enabled: true,
      getResourceServerInfo: (_, audience) => ({ audience, scope: '', accessTokenFormat: 'jwt' }),
    },
  },
});
provider.use(async (context, next) => {
  console.log(context.method, context.path, context.get('user-agent'));
  await next();
});
const server = cert ? https.createServer({ cert, key }) : http.createServer();
server.on('request', provider.callback()).listen(port, '127.0.0.1');
