// Makes docs/dashboard.png: the shop after six minutes of requests in waves, and a bad deploy.

import { setTimeout as sleep } from 'node:timers/promises';
import { breakCheckout, button, deployShop, drive, root, see, settled, sockets } from './rig.mjs';

// With the socket at its usual place, commands on the page have no -H.
const mounted = 'exec 3<"$1" && mount -t tmpfs none /run && ln -s /proc/self/fd/3 /run/shoal && unset SHOAL_HOST && exec "$SHOAL_BIN" ui --no-browser';

deployShop();
await drive(async ({ page }) => {
  await page.setViewportSize({ width: 1200, height: 730 });
  for (let second = 0; second < 360; second++) {
    const length = 14 + second / 25 + 7 * Math.sin(second / 22) + 3 * Math.sin(second / 6);
    await Promise.all([sleep(1000), ...Array.from({ length }, async () => (await fetch(`http://${process.env.ADDRESS}:8080/`)).text())]);
    if (second === 345) breakCheckout();
  }
  await button(page, 'Hour').click();
  await see(page, /paused|keeps failing/);
  await settled(page);
  await page.screenshot({ path: `${root}docs/dashboard.png`, caret: 'initial' });
}, ['unshare', '--mount', 'sh', '-c', mounted, 'sh', sockets[0].replace(/[^/]*$/, '')]);
