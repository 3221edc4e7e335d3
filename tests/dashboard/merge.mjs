// Checks the line diff and the merge with seeded random texts. It runs in the page, and returns its first fault.

export async function checkMerge() {
  const { hunks, merge } = await import(new URL('diff.js', document.querySelector('script').src));
  let seed = 1;
  const random = (below) => (seed = (seed * 48_271) % 2_147_483_647) % below;
  const lines = (prefix) => Array.from({ length: random(8) }, () => prefix + random(4));
  const file = (top, bottom) => new Map([['file', [...top, 'middle', ...bottom].join('\n')]]);
  for (let round = 0; round < 500; round++) {
    const [top, newTop, bottom, newBottom] = ['a', 'a', 'b', 'b'].map(lines);
    const patched = hunks(top, newTop).reduceRight((text, { from, to, lines }) => text.toSpliced(from, to - from, ...lines), top);
    if (String(patched) !== String(newTop)) return `${top} became ${patched}, not ${newTop}`;

    const { texts } = merge(file(top, bottom), file(newTop, bottom), file(top, newBottom));
    if (texts.get('file') !== file(newTop, newBottom).get('file')) return `round ${round} lost a change`;
  }

  const clash = merge(file(['old'], []), file(['mine'], []), file(['theirs'], []));
  if (!clash.overlaps.length || clash.texts.get('file') !== 'mine\nmiddle') return 'two changes to one line were merged';

  const near = merge(file(['a', 'b'], ['c']), file(['a', 'B'], ['mine']), file(['A', 'b'], ['theirs']));
  if (near.texts.get('file') !== 'A\nB\nmiddle\nmine') return 'a change beside an overlap was lost';
}
