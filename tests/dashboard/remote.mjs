// Runs the CLI as someone who only has the API's host name. It doesn't block, so that this process can be their provider.

import assert from 'node:assert/strict';
import { execFile, spawnSync } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { shoal, sockets, until } from './rig.mjs';

export const API = `https://${process.env.ADDRESS}`;

/** The result has the child process as `child`. */
export function run(variables, line) {
  const env = { HOME: process.cwd(), DOCKER_CERT_PATH: process.cwd(), SHOAL_HOST: `tcp://${process.env.ADDRESS}:443`, ...variables };
  const { promise, resolve } = Promise.withResolvers();
  const child = execFile(process.env.SHOAL_BIN, line.split(' '), { env }, (error, out, err) => resolve({ failed: Boolean(error), text: out + err }));
  return Object.assign(promise, { child });
}

export const ADMIN = { SHOAL_HOST: `unix://${sockets[0]}` };

export async function succeeds(variables, line) {
  const { failed, text } = await run(variables, line);
  assert(!failed, `${line}: ${text}`);
  return text.trim();
}

export async function fails(variables, line, reason) {
  const { failed, text } = await run(variables, line);
  assert(failed, `${line}: ${text}`);
  assert.match(text, reason);
}

export async function serveApi() {
  shoal('swarm update --api-name', process.env.ADDRESS);
  await until('the API', () => {
    try { writeFileSync('ca.pem', `${shoal('web ca')}\n`); } catch { return false; }
    return spawnSync('curl', ['-sf', '--noproxy', '*', '--cacert', 'ca.pem', `${API}/_ping`]).status === 0;
  });
  writeFileSync('value', 'text');
}

/** Only the deploy role on that stack allows this. */
export const change = (stack, name) => `config create -l com.docker.stack.namespace=${stack} ${stack}_${name} value`;

export const auditLines = async (options) => (await succeeds(ADMIN, `audit --format json ${options}`)).split('\n').map((line) => JSON.parse(line));
