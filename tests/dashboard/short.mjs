// A bad deploy: from the first screen to its cause, its log, a shell, and back to the old version.

import assert from 'node:assert/strict';
import { checkEditing } from './editing.mjs';
import { checkFormats } from './formats.mjs';
import { checkIndentation } from './indentation.mjs';
import { checkMerge } from './merge.mjs';
import { checkSparseResponses } from './sparse-responses.mjs';
import { checkRedraw } from './redraw.mjs';
import { breakCheckout, button, confirm, deployShop, drive, go, inspect, link, screenshot, see, shoal, until } from './rig.mjs';

deployShop();
await drive(async ({ page, address }) => {
  const alerts = page.getByRole('list', { name: 'Problems' });
  await see(page, '3 services with 9 running tasks on 3 nodes');
  const bytes = await page.evaluate(() => performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0));
  assert(bytes > 10_000 && bytes <= 100_000, `${bytes} bytes before the first picture`);
  assert(!page.url().includes('key'));
  for (const [site, status] of [['same-site', 403], ['same-origin', 401]]) {
    assert.equal((await fetch(new URL('/shoal/overview', address), { headers: { 'sec-fetch-site': site } })).status, status);
  }
  assert.equal(await page.evaluate(checkRedraw), undefined);
  assert.equal(await page.evaluate(checkMerge), undefined);
  assert.deepEqual(await page.evaluate(checkFormats), []);

  breakCheckout();
  await see(alerts, /exited with code 3: error: database db-next not found/);
  await inspect(page, 'overview');
  await alerts.getByRole('link', { name: /shop_checkout/ }).click();
  await see(page.getByRole('heading'), /^shop$/);
  await link(page, 'shop_checkout').click();
  await see(page.getByRole('row').filter({ hasText: 'failed' }), /exit.*3/);
  await see(page, 'error: database db-next not found');
  await inspect(page, 'tasks');

  await page.getByRole('row').filter({ hasText: 'failed' }).getByRole('link', { name: /^Log/ }).first().click();
  const log = page.getByRole('log');
  await see(log, 'db-next not found');
  await link(page, 'All tasks').click();
  await see(log, 'is <b>paid</b>');
  const next = Math.max(...shoal('service logs --raw shop_checkout').match(/(?<=order )\d+/g)) + 1;
  await page.getByLabel('Search the log').fill(`ORDER ${next} `);
  await see(log.locator('mark'), `order ${next}`);
  assert.doesNotMatch(await log.innerText(), /db-next/);
  await screenshot(page, 'logs');

  await link(page, 'Shell').click();
  await see(log, '/ #');
  const task = await page.getByLabel('Task', { exact: true }).inputValue();
  await page.keyboard.type('echo $((6 * 7))-$DATABASE; sleep 777\n');
  await see(log, '42-db');
  await inspect(page, 'shell');
  await until('the program in the shell', () => shoal(`exec ${task} ps`).includes('sleep 777'));
  await link(page, 'Overview').click();
  await until('the end of the shell', () => !shoal(`exec ${task} ps`).includes('sleep 777'));

  await button(alerts, 'Roll back shop_checkout').click();
  const dialog = page.getByRole('dialog');
  await see(dialog, 'environment (DATABASE)');
  assert.doesNotMatch(await dialog.innerText(), /db-next/);
  await inspect(page, 'rollback');
  await confirm(page, 'service rollback shop_checkout', /shop_checkout was rolled back/);
  assert.deepEqual(JSON.parse(shoal('service inspect shop_checkout'))[0].Spec.TaskTemplate.ContainerSpec.Env, ['DATABASE=db']);
  await alerts.getByRole('link', { name: /shop_checkout/ }).waitFor({ state: 'detached' });

  await go(page, 'services/shop_checkout/versions');
  await see(page.getByRole('row').filter({ hasText: 'current' }), /rollback/);
  await inspect(page, 'versions');
  await checkEditing(page);
  await checkIndentation(page);
  await checkSparseResponses(page);
});
