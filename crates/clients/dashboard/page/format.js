// Formats numbers, times and names. Sizes and durations follow the CLI, which follows Docker.

export const compare = new Intl.Collator('en', { numeric: true }).compare;
/** @type {(a: { Name: string }, b: { Name: string }) => number} */
export const byName = (a, b) => compare(a.Name, b.Name);

export const number = new Intl.NumberFormat('en', { maximumFractionDigits: 3 }).format;
export const clock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' }).format;
export const moment = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium', timeStyle: 'medium' }).format;
export const date = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium' }).format;

/** @type {(amount: number, noun: string) => string} */
export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? '' : 's'}`;
/** @param {number} value */
export const rounded = (value) => number(Number(value.toPrecision(3)));
/** @param {number} share */
export const percent = (share) => `${Math.round(share * 100)} %`;

/** @type {(amount: number, base: number, units: string[], digits: number) => string} */
function scaled(amount, base, units, digits) {
  let unit = 0;
  for (; amount >= base && unit + 1 < units.length; unit++) amount /= base;
  return `${Number(amount < 1 ? amount.toFixed(digits - 1) : amount.toPrecision(digits))}${units[unit]}`;
}

/** `4.26MB`, for disks and traffic. @param {number} bytes */
export const size = (bytes) => scaled(bytes, 1000, ['B', 'kB', 'MB', 'GB', 'TB', 'PB'], 3);
/** `23.28GiB`. @param {number} bytes */
export const memory = (bytes) => scaled(bytes, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'], 4);

/** `About a minute`, `3 weeks`. @param {number} ms */
export function duration(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 1) return 'Less than a second';
  if (seconds < 60) return count(seconds, 'second');
  if (seconds < 120) return 'About a minute';
  if (seconds < 3600) return count(Math.floor(seconds / 60), 'minute');

  const hours = Math.round(seconds / 3600);
  if (hours < 48) return hours === 1 ? 'About an hour' : count(hours, 'hour');
  const days = Math.floor(hours / 24);
  if (days < 14) return count(days, 'day');
  if (days < 60) return count(Math.floor(days / 7), 'week');
  return days < 730 ? count(Math.floor(days / 30), 'month') : count(Math.floor(days / 365), 'year');
}

/** @param {number} ms */
export const ago = (ms) => `${duration(ms)} ago`;

/** `1m30s`: a setting, as you would write it in a command. @param {number} ms */
export function exactDuration(ms) {
  if (ms < 1000) return ms ? `${ms}ms` : '0s';
  const [hours, minutes] = [Math.floor(ms / 3_600_000), Math.floor(ms / 60_000) % 60];
  return `${hours ? `${hours}h` : ''}${hours || minutes ? `${minutes}m` : ''}${(ms % 60_000) / 1000}s`;
}

/** A word as a shell needs it. @param {string} word */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** The address of a screen. @param {string[]} parts */
export const href = (...parts) => `#/${parts.map(encodeURIComponent).join('/')}`;

/** Shows the daemon's timestamps in local time. @param {string} text */
export const localTimes = (text) =>
  text.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (time) => (Date.parse(time) ? moment(Date.parse(time)) : time));

/** The daemon's texts start in lower case. @param {string} text */
export const sentence = (text) => localTimes(text.charAt(0).toUpperCase() + text.slice(1));
