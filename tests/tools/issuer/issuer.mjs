// An OpenID Connect issuer for tests: `node issuer.mjs PORT [CERTIFICATE KEY]`. The client `alice` gets signed tokens for
// any audience. With REDIRECT_URI in the environment, people can log in for the client `flotilla`. It prints a line for each
// request.
import { readFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { text } from 'node:stream/consumers';
import { Provider } from 'oidc-provider';

const port = Number(process.argv[2]);
const [cert, key] = process.argv.slice(3).map((file) => readFileSync(file));
// Alice has a role as Keycloak sends it. Bob is in too many groups for Entra ID.
const people = {
  alice: { realm_access: { roles: ['payments'] }, groups: ['ops'] },
  bob: { _claim_names: { groups: 'src1' }, _claim_sources: { src1: { endpoint: 'https://graph.example/bob' } } },
};
const registry = { client_id: 'flotilla', client_secret: 'client+secret/=', redirect_uris: [process.env.REDIRECT_URI] };
const provider = new Provider(`${cert ? 'https' : 'http'}://127.0.0.1:${port}`, {
  clients: [{
    client_id: 'alice',
    client_secret: 'secret',
    grant_types: ['client_credentials'],
    redirect_uris: [],
    response_types: [],
  }, ...(process.env.REDIRECT_URI ? [registry] : [])],
  // Only the first are in the ID token. The userinfo endpoint has the others.
  claims: { openid: ['sub', 'realm_access'], profile: ['preferred_username', 'groups'] },
  findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, preferred_username: id, ...people[id] }) }),
  pkce: { required: () => true },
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
  await (context.path.startsWith('/interaction/') ? logIn(context) : next());
});

// The library's own login page loads fonts from the internet.
async function logIn(context) {
  if (context.method === 'GET') {
    context.type = 'html';
    context.body = '<!DOCTYPE html><form method="post"><input name="person"><button>Continue</button></form>';
    return;
  }
  const accountId = new URLSearchParams(await text(context.req)).get('person');
  let result = { error: 'access_denied', error_description: 'no such person' };
  if (Object.hasOwn(people, accountId)) {
    const grant = new provider.Grant({ accountId, clientId: registry.client_id });
    grant.addOIDCScope('openid profile');
    result = { login: { accountId }, consent: { grantId: await grant.save() } };
  }
  context.status = 303;
  context.redirect(await provider.interactionResult(context.req, context.res, result));
}

const server = cert ? https.createServer({ cert, key }) : http.createServer();
server.on('request', provider.callback()).listen(port, '127.0.0.1');
