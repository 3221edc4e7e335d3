// Bytes and time until the first picture, and the time of a draw with 1,000 services and 10,000 tasks.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { request } from 'node:http';
import { deployShop, drive, go, inspect, link, screens, shoal, sockets, until } from './rig.mjs';

const median = (values) => values.sort((a, b) => a - b)[values.length >> 1].toFixed(0);

/** Its tasks wait for a node: one machine cannot run 10,000 containers. */
async function create(Name, stack, Replicas) {
  const TaskTemplate = { ContainerSpec: { Image: 'shop/app:2.14' }, Placement: { Constraints: ['node.labels.absent==1'] } };
  const spec = { Name, Labels: { 'com.docker.stack.namespace': stack }, TaskTemplate, Mode: { Replicated: { Replicas } } };
  const options = { socketPath: sockets[0], method: 'POST', path: '/services/create', headers: { 'content-type': 'application/json' } };
  const [answer] = await once(request(options).end(JSON.stringify(spec)), 'response');
  assert.equal(answer.resume().statusCode, 201);
}

/** With an empty cache, until the frame that has the cluster's state. */
async function firstPicture(browser, address, name) {
  const runs = [];
  while (runs.length < 5) {
    const page = await browser.newPage();
    await page.addInitScript(() => {
      window.shown = new Promise((done) => new MutationObserver(() => document.querySelector('h1') && setTimeout(() =>
        done([performance.now(), performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0) / 1000]),
      )).observe(document, { childList: true, subtree: true }));
    });
    await page.waitForTimeout(1500);
    await page.goto(address);
    runs.push(await page.evaluate(() => window.shown));
    await page.close();
  }
  console.log(`first picture, ${name}: ${median(runs.map(([ms]) => ms))} ms, ${median(runs.map(([, kB]) => kB))} kB`);
}

/** Script, style and layout; `isFresh` throws all elements away before each draw. */
async function timeDraws(isFresh) {
  const [{ drawNow }, { render }] = await Promise.all(['store.js', 'dom.js'].map((name) => import(new URL(name, document.querySelector('script').src))));
  const times = [];
  while (times.length < 15) {
    await new Promise((done) => setTimeout(done, 50));
    const begun = performance.now();
    if (isFresh) render(document.getElementById('app'), []);
    drawNow();
    document.body.getBoundingClientRect();
    times.push(performance.now() - begun);
  }
  return times;
}

deployShop();
shoal('exec shop_checkout.1 sh -c', 'seq 2000 >/proc/1/fd/1');
await drive(async ({ page, browser, address }) => {
  await page.goto('about:blank');
  await firstPicture(browser, address, '3 services');
  for (let index = 0; index < 996; index++) await create(`team${index >> 4}_app${index}`, `team${index >> 4}`, 5);
  await create('large', 'large', 10_000 - 9 - 996 * 5);
  await until('the tasks', () => shoal('service ps -q large').split('\n').length === 5011);
  await page.waitForTimeout(10_000);
  await firstPicture(browser, address, '1,000 services');
  await page.goto(address);
  for (const [name, path] of [...screens('shop_checkout'), ['5,011 tasks', 'services/large']]) {
    await go(page, path);
    console.log(`${name}: ${median(await page.evaluate(timeDraws, false))} ms again, ${median(await page.evaluate(timeDraws, true))} ms from nothing`);
  }
  await inspect(page, 'many-tasks');
  await go(page, '');
  await page.locator('.long').evaluate((box) => box.scrollTo(0, box.scrollHeight));
  await link(page, 'team62').waitFor();
  assert((await page.getByRole('row').count()) < 30, 'only rows in sight are drawn');
  await inspect(page, 'many-services');
});
