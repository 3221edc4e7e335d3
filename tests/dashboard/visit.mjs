#!/usr/bin/env node
// Stands in for the browser of `shoal ui`: scales the first service to 2, and then ends that command.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';

const link = new URL(process.argv[2]);
const headers = { 'sec-fetch-site': 'same-origin', 'content-type': 'application/json', 'shoal-key': link.hash.slice('#key='.length) };
const ask = (path, body) => fetch(new URL(path, link), { method: body ? 'POST' : 'GET', headers, body: JSON.stringify(body) });
const json = async (path, body) => (await ask(path, body)).json();
try {
  const session = await ask('/session', {});
  Object.assign(headers, { cookie: session.headers.get('set-cookie').split(';')[0], 'shoal-token': (await session.json()).token });
  const { Services } = await json('/shoal/overview');
  for (const path of ['/shoal/web', '/shoal/web/stats']) await json(path).then(({ message }) => assert.equal(message, undefined, path));
  const number = await json('/commands', { words: ['service', 'scale', `${Services[0].Name}=2`] });
  while ((await json(`/commands/${number}`)).code === null) await sleep(200);
} finally {
  process.kill(process.ppid);
}
