// Each screen in light, dark and at a phone's width; then every change, the keyboard and the guard.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { PASSWORD, breakCheckout, button, confirm, deployShop, drive, go, inspect, link, screens, see, shoal, sockets, until } from './rig.mjs';

async function looks(page) {
  for (const [look, colorScheme, width] of [['phone', 'light', 390], ['dark', 'dark', 1280], ['light', 'light', 1280]]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 800 });
    for (const [name, path] of screens('shop_checkout')) {
      await go(page, path);
      const text = { volumes: 'shop_orders', node: 'shop_orders', secrets: 'shop_password', networks: 'shop_default', logs: 'paid', 'stack-logs': 'paid', 'stack-history': 'Deploy 1', shell: '/ #', settings: '<img src=x>' }[name];
      if (text) await see(page, text);
      await inspect(page, `${look}-${name}`);
      assert(!(await page.content()).includes(PASSWORD));
    }
    await button(page, 'Roll back shop_checkout').click();
    await inspect(page, `${look}-dialog`);
    await page.keyboard.press('Escape');
  }
}

async function terminal(page) {
  await go(page, 'services/shop_db/shell');
  await see(page, '/ #');
  await page.keyboard.type('yes flood\n');
  await see(page, /^flood\s*$/);
  await page.keyboard.press('Control+c');
  await see(page, '/ #');
  await page.keyboard.type('vi /data/note\n');
  await see(page, '- /data/note');
  await page.keyboard.type('ihello');
  await page.keyboard.press('Escape');
  await see(page, '- /data/note [Modified]');
  await page.keyboard.type(':wq\n');
  await see(page, '/ #');
  await page.keyboard.type('exit\n');
  await see(page, 'The shell has exited');
  assert.equal(shoal('exec shop_db cat /data/note'), 'hello');
  await page.keyboard.press('Shift+Tab');
  assert.equal(await page.evaluate(() => document.activeElement.tagName), 'SELECT');
}

/** A crash loop and three deploys later, the first release's line is still found. */
async function formerLogs(page) {
  const failures = () => Math.max(0, ...shoal('service logs --raw --grep ^crash old').match(/\d+/g)?.map(Number) ?? []);
  const script = 'echo x >>/count/n; echo crash $(wc -l </count/n); exit 1';
  const options = '--restart-delay 10ms --update-monitor 1ms --constraint node.hostname==h1 --mount src=count,dst=/count';
  shoal(`service create --name old ${options} --stop-grace-period 10ms shop/app:2.14 sh -c`, 'echo the first release; exec sleep 1d');
  for (const number of [1, 2]) shoal('service update old --args', `sh -c "echo release ${number}; exec sleep 1d"`);
  shoal('service update -d old --update-failure-action continue --args', `sh -c '${script}'`);
  for (let seen = 0; seen < 20; seen = failures()) {
    // The pause between crashes grows, and a restart skips it.
    await until('another crash', () => failures() > seen);
    shoal('service update -d --force old');
  }

  await go(page, 'services/old/logs');
  await page.getByLabel('Search the log').fill('first release');
  await see(page.getByRole('log').locator('mark'), 'first release');
  shoal('service rm old');
}

async function deploy(page) {
  await go(page, 'deploy');
  await page.getByLabel('Stack name').fill('blog');
  for (const [field, answer] of [['imag', 'The command failed.'], ['image', '+ service blog_site']]) {
    assert.equal(await button(page, 'Deploy blog').count(), 0);
    await page.getByLabel('Compose file').fill(`services:\n  site:\n    ${field}: localhost/whoami\n`);
    await button(page, 'Preview changes').click();
    await see(page, answer);
  }
  assert.doesNotMatch(shoal('stack ls'), /blog/);
  await button(page, 'Deploy blog').click();
  await see(page, 'The stack is deployed.');
  await inspect(page, 'deployed');
}

async function changes(page) {
  await page.keyboard.type('/blog_si');
  await see(page.getByRole('option'), 'blog_site');
  await inspect(page, 'search');
  await page.keyboard.press('Enter');
  await link(page, 'Shell').click();
  await see(page.getByRole('alert'), /sh.*not found/);
  await button(page, 'Scale blog_site').click();
  await page.getByLabel('Replicas').fill('2');
  await confirm(page, 'service scale blog_site=2', /Scaled blog_site/);
  const running = () => shoal('service ps -q -f desired-state=running blog_site').split('\n');
  const before = running();
  await button(page, 'Restart blog_site').click();
  await button(page, 'Restart').click();
  await button(page, 'Close').click();
  await see(page, 'blog_site was restarted.');
  await button(page, 'Dismiss').click();
  assert.equal(new Set([...before, ...running()]).size, 4);
  await button(page, 'Remove blog_site').click();
  await confirm(page, 'service rm blog_site', /was removed/);
  assert.doesNotMatch(shoal('service ls'), /blog/);

  await go(page, 'nodes');
  await link(page, 'h2').click();
  await button(page, 'Drain h2').click();
  await confirm(page, 'node update --availability drain h2', /set to drain/);
  assert.equal(shoal('node inspect -f {{.Spec.Availability}} h2'), 'drain');
  await see(page, 'availability active → drain');
  // A drained node that is down is not a problem.
  shoal('node update --availability active h2');
  shoal('-H', `unix://${sockets[1]}`, 'swarm', 'leave');
  await go(page, '');
  await see(page, /Node h2 has been down/);
  await inspect(page, 'node-down');
  await page.getByRole('link', { name: /Node h2 has been down/ }).click();
  await button(page, 'Remove h2').click();
  await confirm(page, 'node rm h2', /was removed/);
}

async function namesAndSites(page) {
  shoal('service create -d --name front --http front.internal:80 localhost/whoami');
  await go(page, 'web');
  await see(page, 'front.internal');
  await inspect(page, 'web');
  shoal('service rm front');
  shoal('node update --label-add shoal.site=fra h3');
  await go(page, 'nodes');
  await link(page, 'h3').click();
  await see(page, 'Paths to other sites');
  await see(page, 'direct, same LAN');
  await inspect(page, 'paths');
  shoal('node update --label-rm shoal.site h3');
}

/** A page on another port of the same machine, in the browser that has the session. */
async function guard(page, address) {
  const other = createServer((_, answer) => answer.end('another page')).listen(0, '127.0.0.1').unref();
  await once(other, 'listening');
  await page.goto(`http://127.0.0.1:${other.address().port}/`);
  const action = new URL('/commands', address).href;
  const answer = page.waitForResponse(action);
  await page.evaluate((action) => document.body.appendChild(Object.assign(document.createElement('form'), { action, method: 'post' })).submit(), action);
  assert.equal((await answer).status(), 403);
  await page.waitForURL(action);
  await page.goto(new URL('/', address).href);
  await link(page, 'shop').waitFor();
}

for (const socket of sockets) shoal('-H', `unix://${socket}`, 'image', 'tag', 'shoal/whoami', 'localhost/whoami');
deployShop();
shoal('service update -d shop_checkout --label-add', 'note=<img src=x>');
breakCheckout();
await drive(async ({ page, browser, address, server }) => {
  await see(page.getByRole('list', { name: 'Problems' }), 'shop_checkout');
  for (const steps of [looks, namesAndSites, terminal, formerLogs, deploy, changes, guard]) await steps(page, address);
  const stranger = await browser.newPage();
  await stranger.goto(new URL('/#key=wrong', address).href);
  await see(stranger, 'open the link that');
  server.kill();
  await see(page, 'This is the last known state');
  await inspect(page, 'disconnected');
});
