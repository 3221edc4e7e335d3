// Compares and merges texts line by line.

/** Replaces the old lines `from` up to `to` with `lines`. @typedef {{ from: number, to: number, lines: string[] }} Hunk */

/** A larger comparison would freeze the tab, so it becomes a single hunk. */
const CELLS_MAX = 4_000_000;

/** @type {(before: string[], after: string[]) => Hunk[]} */
export function hunks(before, after) {
  let start = 0;
  while (start < before.length && before[start] === after[start]) start++;
  const old = before.slice(start);
  const now = after.slice(start);
  while (old.length && old.at(-1) === now.at(-1)) old.pop(), now.pop();
  if (old.length * now.length > CELLS_MAX) return [{ from: start, to: start + old.length, lines: now }];

  // The length of the longest common subsequence, for each pair of suffixes.
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let i = old.length; i--; ) {
    for (let j = now.length; j--; ) common[i][j] = old[i] === now[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
  }

  /** @type {Hunk[]} */
  const found = [];
  for (let i = 0, j = 0; i < old.length || j < now.length; ) {
    if (old[i] === now[j]) {
      i++, j++;
      continue;
    }
    if (found.at(-1)?.to !== start + i) found.push({ from: start + i, to: start + i, lines: [] });
    const hunk = found[found.length - 1];
    if (i < old.length && common[i + 1][j] === common[i][j]) hunk.to = start + ++i;
    else hunk.lines.push(now[j++]);
  }
  return found;
}

/** @type {(a: Hunk, b: Hunk) => boolean} */
const touch = (a, b) => a.from === b.from || (a.from < b.to && b.from < a.to);

/** Also says whether both sides changed the same place, which then has `mine`. An undefined text doesn't exist.
 * @type {(base?: string, mine?: string, theirs?: string) => [string | undefined, boolean]} */
function mergeText(base, mine, theirs) {
  if (mine === base || mine === theirs) return [theirs, false];
  if (theirs === base) return [mine, false];
  if (base === undefined || mine === undefined || theirs === undefined) return [mine, true];

  const lines = base.split('\n');
  const [own, other] = [mine, theirs].map((text) => hunks(lines, text.split('\n')));
  const apart = other.filter((hunk) => !own.some((mine) => touch(mine, hunk)));
  const all = [...own, ...apart].sort((a, b) => b.from - a.from);
  const merged = all.reduce((text, hunk) => text.slice(0, hunk.from).concat(hunk.lines, text.slice(hunk.to)), lines);
  return [merged.join('\n'), apart.length < other.length];
}

/** Applies both sides' changes. In the texts in `overlaps`, some of theirs have given way.
 * @param {Texts} base @param {Texts} mine @param {Texts} theirs */
export function merge(base, mine, theirs) {
  /** @type {Texts} */
  const texts = new Map();
  const overlaps = [];
  for (const name of new Set([...theirs.keys(), ...mine.keys()])) {
    const [text, isOverlap] = mergeText(base.get(name), mine.get(name), theirs.get(name));
    if (isOverlap) overlaps.push(name);
    if (text !== undefined) texts.set(name, text);
  }
  return { texts, overlaps };
}

/** @type {(before: Texts, after: Texts) => string[]} */
export const changedNames = (before, after) =>
  [...new Set([...after.keys(), ...before.keys()])].filter((name) => before.get(name) !== after.get(name));
