// Makes docs/dashboard.png: the shop's screen after a bad deploy.

import { readFileSync, writeFileSync } from 'node:fs';
import { button, drive, go, loadImage, root, see, settled, shoal, sockets, until } from './rig.mjs';

// With the socket at its usual place, commands on the page have no -H.
const mounted = 'exec 3<"$1" && mount -t tmpfs none /run && ln -s /proc/self/fd/3 /run/shoal && unset SHOAL_HOST && exec "$SHOAL_BIN" ui --no-browser';
const FILE = readFileSync(`${root}tests/dashboard/shop.yml`, 'utf8')
  .replace('replicas: 5', 'replicas: 5, labels: {shoal.http: "shop.internal:80"}');

function deploy(text, options) {
  writeFileSync('compose.yaml', text);
  shoal(`stack deploy --resolve-image never ${options} -c compose.yaml shop`);
}

loadImage('shop/app:2.14');
deploy(FILE, '--wait-timeout 2m');
await drive(async ({ page }) => {
  await page.setViewportSize({ width: 1200, height: 680 });
  await go(page, 'stacks/shop');
  deploy(FILE.replace('DATABASE: db', 'DATABASE: db-next'), '--detach');
  await until('traffic in the table', async () => {
    await Promise.all(Array.from({ length: 5 }, async () => (await fetch(`http://${process.env.ADDRESS}:8080/`)).text()));
    return Number(await page.getByRole('row', { name: /shop_web/ }).locator('[data-head="Connections/s"]').innerText()) > 10;
  });

  const problems = page.getByRole('list', { name: 'Problems' });
  await see(problems, 'db-next not found');
  await button(problems, 'Roll back shop').waitFor();
  await settled(page);
  await page.screenshot({ path: `${root}docs/dashboard.png`, caret: 'initial' });
}, ['unshare', '--mount', 'sh', '-c', mounted, 'sh', sockets[0].replace(/[^/]*$/, '')]);
