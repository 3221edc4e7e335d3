// Numbers, times and names as people read them.

export const compare = new Intl.Collator('en', { numeric: true }).compare;
/** @type {(a: { Name: string }, b: { Name: string }) => number} */
export const byName = (a, b) => compare(a.Name, b.Name);

export const number = new Intl.NumberFormat('en', { maximumFractionDigits: 3 }).format;
export const clock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' }).format;
export const moment = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium', timeStyle: 'medium' }).format;

/** @type {(amount: number, noun: string) => string} */
export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? '' : 's'}`;
/** @param {number} value */
export const rounded = (value) => number(Number(value.toPrecision(3)));
/** @param {number} share */
export const percent = (share) => `${Math.round(share * 100)} %`;

/** @param {number} amount */
export function bytes(amount) {
  const power = Math.min(Math.floor(Math.log2(Math.max(amount, 1)) / 10), 4);
  return `${rounded(amount / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** @param {number} ms */
export function ago(ms) {
  const minutes = Math.floor(ms / 60_000);
  if (minutes < 1) return 'just now';
  if (minutes < 120) return `${minutes} min ago`;
  return minutes < 2880 ? `${Math.round(minutes / 60)} h ago` : `${Math.round(minutes / 1440)} days ago`;
}

/** A word as a shell needs it. @param {string} word */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** The address of a screen. @param {string[]} parts */
export const href = (...parts) => `#/${parts.map(encodeURIComponent).join('/')}`;

/** Shows the daemon's timestamps in local time. @param {string} text */
export const localTimes = (text) =>
  text.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (time) => (Date.parse(time) ? moment(Date.parse(time)) : time));
