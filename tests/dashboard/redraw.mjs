// The keyed redraw against seeded random lists. It runs in the page, and returns its first fault.

export async function checkRedraw() {
  const { h, render } = await import(new URL('dom.js', document.querySelector('script').src));
  const box = document.body.appendChild(document.createElement('div'));
  const draw = (keys) => render(box, [keys.length % 2 > 0 && h('hr'),
    h('ul', { style: { height: '10px', overflow: 'auto', overflowAnchor: 'none' } },
      keys.map((key) => h('li', { key }, h('button', { id: `key-${key}` }, 'key '), `text ${key}`)))]);
  draw([0, 1, 2]);
  document.getElementById('key-0').focus({ preventScroll: true });
  getSelection().selectAllChildren(document.getElementById('key-1').parentNode);
  box.querySelector('ul').scrollTop = 7;
  const observe = () => JSON.stringify([document.activeElement.id, String(getSelection().getRangeAt(0)), box.querySelector('ul').scrollTop]);
  let seed = 1;
  const random = (below) => (seed = (seed * 48_271) % 2_147_483_647) % below;
  for (let round = 0; round < 200; round++) {
    // Two nodes that are both held cannot pass each other unmoved.
    const keys = [0, 1];
    for (let key = 2; key < 12; key++) if (random(3)) keys.splice(random(keys.length + 1), 0, key);
    draw(keys);
    if (box.textContent !== keys.map((key) => `key text ${key}`).join('')) return `${keys} are drawn as ${box.textContent}`;
    if (observe() !== '["key-0","key text 1",7]') return `${keys} leave ${observe()}`;
  }
  for (const keys of [[1, 0], [0, 1]]) {
    draw(keys);
    if (box.textContent !== `key text ${keys[0]}key text ${keys[1]}` || document.activeElement.id !== 'key-0') return `${keys} leave ${observe()}`;
  }
  box.remove();
}
