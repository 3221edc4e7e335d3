// Jobs exchange their ID tokens. The two CI systems are mocked from their documentation.

import assert from 'node:assert/strict';
import { generateKeyPairSync, randomUUID, sign } from 'node:crypto';
import { createServer } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';
import { ADMIN, API, auditLines, change, fails, serveApi, succeeds } from './remote.mjs';

const ORIGIN = 'http://127.0.0.1:9000';
const newKey = (type = 'rsa') => ({ kid: randomUUID(), alg: type === 'rsa' ? 'RS256' : 'ES256', ...generateKeyPairSync(type, { modulusLength: 2048, namedCurve: 'P-256' }) });
let key = newKey();
let issued = 0;

function idToken(system, claims, { kid, alg, privateKey } = key) {
  const now = Math.floor(Date.now() / 1000);
  const parts = [{ alg, kid, typ: 'JWT' }, { iss: `${ORIGIN}/${system}`, aud: API, sub: 'job', jti: randomUUID(), nbf: now, exp: now + 300, ...claims }];
  const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
  return `${signed}.${sign('sha256', Buffer.from(signed), { key: privateKey, dsaEncoding: 'ieee-p1363' }).toString('base64url')}`;
}

const server = createServer((request, response) => {
  const { pathname, searchParams } = new URL(request.url, ORIGIN);
  const system = pathname.split('/')[1];
  let body = { issuer: `${ORIGIN}/${system}`, jwks_uri: `${ORIGIN}/keys` };
  if (system === 'keys') body = { keys: [{ kty: 'unknown' }, { ...key.publicKey.export({ format: 'jwk' }), kid: key.kid, use: 'sig' }] };
  if (system === 'runner' && request.headers.authorization === 'Bearer of-this-job') {
    issued += 1;
    body = { value: idToken('github', { aud: searchParams.get('audience'), repository: 'acme/shop', repository_id: '7', environment: 'production' }) };
  }
  response.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify(body));
}).listen(9000, '127.0.0.1');

const PROJECT = { project_id: '9', project_path: 'acme/blog', ref: 'main' };
const gitlab = (claims, signer) => ({ SHOAL_ID_TOKEN: idToken('gitlab', { ...PROJECT, ...claims }, signer), RUNNER_TEMP_PROJECT_DIR: `job-${randomUUID()}` });

await serveApi();
for (const system of ['github', 'gitlab']) await succeeds(ADMIN, `auth provider set ${system} --type ${system} --issuer ${ORIGIN}/${system}`);
await fails(ADMIN, 'auth rule create shop --provider github --claim repository=acme/shop --grant deploy:shop', /repository_id=NUMBER/);
await succeeds(ADMIN, 'auth rule create shop --provider github --claim repository_id=7 --claim environment=production --grant deploy:shop');
await succeeds(ADMIN, 'auth rule create blog --provider gitlab --claim project_id=9 --claim ref=main --grant deploy:blog');

const github = { ACTIONS_ID_TOKEN_REQUEST_URL: `${ORIGIN}/runner?api-version=2.0`, ACTIONS_ID_TOKEN_REQUEST_TOKEN: 'of-this-job', RUNNER_TEMP: 'runner' };
await Promise.all(['a', 'b', 'c'].map((name) => succeeds(github, change('shop', name))));
await fails(github, change('blog', 'a'), /Permission denied/);
assert.equal(issued, 1);
assert.match((await auditLines('--object shop_a'))[0].Caller, /github\/acme\/shop/);

const job = gitlab();
await Promise.all(['a', 'b'].map((name) => succeeds(job, change('blog', name))));
await succeeds({ SHOAL_TOKEN: await succeeds(job, 'auth token') }, change('blog', 'c'));
const replay = () => fails({ ...job, RUNNER_TEMP_PROJECT_DIR: 'thief' }, 'service ls', /already been exchanged/);
await replay();
await succeeds(ADMIN, 'auth session end gitlab/acme/blog');
await fails(job, 'service ls', /not valid/);
await replay();

for (const [claims, reason] of [
  [{ ref: 'feature' }, /the claim ref is `feature`/],
  [{ project_id: '10' }, /the claim project_id is `10`/],
  [{ aud: 'https://other.example' }, /claim aud/],
  [{ exp: 1000 }, /claim exp/],
  [{ nbf: 2 ** 33 }, /claim nbf/],
  [{ iss: 'https://other.example' }, /claim iss/],
]) await fails(gitlab(claims), 'service ls', reason);
await fails(gitlab({}, { ...newKey(), kid: key.kid }), 'service ls', /isn't signed by a key/);

const withdrawn = key;
key = newKey('ec');
await succeeds(gitlab(), 'service ls');
await fails(gitlab({}, withdrawn), 'service ls', /isn't signed by a key/);

await succeeds(ADMIN, `auth provider set gitlab --type gitlab --issuer ${ORIGIN}/gitlab --session-lifetime 5s`);
const short = gitlab();
await succeeds(short, 'auth token');
await sleep(5000);
await fails(short, 'service ls', /expired|not valid/);
await fails(short, 'auth token', /expired|not valid/);

await succeeds(ADMIN, 'auth provider rm github');
await fails(github, 'service ls', /not valid/);
assert.equal(await succeeds(ADMIN, 'auth rule ls -q'), 'blog');
server.close().closeAllConnections();
