// Live logs of a stack, a service or one task, merged by time. The nodes do the searching.

import { chunks, messageOf, request, sleep } from './api.js';
import { h } from './dom.js';
import { clock, count, href } from './format.js';
import { option } from './forms.js';
import { keepFollowing, redraw, update, use } from './store.js';
import { command, commandLine, filterField, panel, warning } from './widgets.js';

/** @typedef {{ id: number, time: string, source: string, text: string, view?: VNode }} Line */
/** `held`: the lines in sight while the reader has scrolled up.
 * @typedef {{ lines: Line[], held?: Line[], size: number, error: string }} Log */
/**
 * @typedef {object} Source
 * @property {string} title
 * @property {'stack' | 'service'} noun The command that prints the same lines.
 * @property {string} name
 * @property {string[]} targets The IDs of services or tasks.
 * @property {number} tasks
 * @property {Child} [link]
 */

const LINES_MAX = 10_000;
const LINE_CHARS_MAX = 4000;
const DOWNLOAD_LINES = 100_000;
const DOWNLOAD_TIMEOUT_MS = 120_000;
const PAGE_LINES = 150;
const TYPING_MS = 250;
const SYSTEM_STREAM = 3;
let lastId = 0;

/** Docker's frames: the stream, three zeros, a length of four bytes, the text. @param {Response} answer */
async function* frames(answer) {
  const decoder = new TextDecoder();
  let rest = new Uint8Array();
  for await (const chunk of chunks(answer)) {
    const joined = new Uint8Array(rest.length + chunk.length);
    joined.set(rest);
    joined.set(chunk, rest.length);
    for (rest = joined; rest.length >= 8; ) {
      const end = 8 + new DataView(rest.buffer, rest.byteOffset).getUint32(4);
      if (rest.length < end) break;
      yield { stream: rest[0], text: decoder.decode(rest.subarray(8, end)) };
      rest = rest.subarray(end);
    }
  }
}

/** @type {(frame: string, charsMax?: number) => Line} */
function parse(frame, charsMax = LINE_CHARS_MAX) {
  const [time, details] = frame.split(' ', 2);
  const names = new URLSearchParams(details.replaceAll(',', '&'));
  const source = `${names.get('shoal.task.name')?.split('.', 2).join('.')}@${names.get('shoal.node.name')}`;
  const whole = frame.slice(time.length + details.length + 2).replace(/\x1b\[[\d;?]*[A-Za-z]/g, '').trimEnd();
  const text = whole.length > charsMax ? `${whole.slice(0, charsMax)}…` : whole;
  return { id: ++lastId, time, source, text };
}

/** Adds the response's new lines to `lines`, in the order of time.
 * @param {Pick<Log, 'error'>} log @param {Line[]} lines @param {string} query @param {AbortSignal} signal @param {number} [charsMax] */
async function read(log, lines, query, signal, charsMax) {
  const answer = await request(`/shoal/logs?stdout=1&stderr=1&timestamps=1&details=1&${query}`, { signal });
  update(log, { error: '' });
  // A new request repeats lines. They are counted, since equal ones may have one time.
  const identity = (/** @type {Line} */ line) => line.time + line.source + line.text;
  const known = Map.groupBy(lines, identity);
  const isLive = query.includes('follow=1');
  for await (const { stream, text } of frames(answer)) {
    redraw();
    if (stream === SYSTEM_STREAM) {
      log.error = text;
      continue;
    }
    const line = parse(text, charsMax);
    if (isLive && log.error.startsWith(`node ${line.source.split('@')[1]} is unreachable`)) log.error = '';
    if (known.get(identity(line))?.pop()) continue;
    if (!isLive) lines.push(line);
    else lines.splice(lines.findLastIndex((other) => other.time <= line.time) + 1, 0, line);
    if (isLive && lines.length > LINES_MAX) lines.shift();
  }
  lines.sort((a, b) => Number(a.time > b.time) - Number(a.time < b.time));
}

/** @param {string} search */
const pattern = (search) => search && `(?i)${search.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')}`;

/** @type {(source: Source, tail: number, search?: string) => string} */
const selection = ({ targets }, tail, search = '') => String(new URLSearchParams([
  ...targets.map((id) => ['target', id]), ['tail', String(tail)], ['grep', pattern(search)],
]));

/** @param {Source} source @param {number} tail */
async function download(source, tail) {
  const log = { error: '' };
  /** @type {Line[]} */
  const all = [];
  await read(log, all, selection(source, tail), AbortSignal.timeout(DOWNLOAD_TIMEOUT_MS), Infinity);
  const lines = all.map((line) => `${line.time} ${line.source} | ${line.text}\n`);

  const url = URL.createObjectURL(new Blob(lines, { type: 'text/plain' }));
  Object.assign(document.createElement('a'), { href: url, download: `${source.name}.log` }).click();
  setTimeout(() => URL.revokeObjectURL(url), DOWNLOAD_TIMEOUT_MS);
  if (log.error) throw new Error(log.error);
}

/** @param {Log} log @param {Source} source */
function downloadButton(log, source) {
  const { noun, name, tasks } = source;
  const state = use(`download ${name}`, { isBusy: false });
  const tail = Math.ceil(DOWNLOAD_LINES / Math.max(tasks, 1));
  async function onclick() {
    if (state.isBusy) return;
    update(state, { isBusy: true });
    await download(source, tail).catch((error) => update(log, { error: `The download is incomplete: ${messageOf(error)}` }));
    update(state, { isBusy: false });
  }
  return h('button', { onclick, title: commandLine([noun, 'logs', '-t', '--tail', String(tail), name]) }, state.isBusy ? 'Downloading…' : 'Download');
}

/** @param {Line} line @param {string} query */
function lineView(line, query) {
  if (line.view) return line.view;
  const { id, time, source, text } = line;
  const at = query ? text.toLowerCase().indexOf(query) : -1;
  const marked = at < 0 ? text : [text.slice(0, at), h('mark', {}, text.slice(at, at + query.length)), text.slice(at + query.length)];
  const tone = /\b(error|fatal|panic)\b/i.test(text) ? 'bad' : /\bwarn(ing)?\b/i.test(text) && 'warn';
  return (line.view = h('div', { key: id, class: tone }, h('span.soft', { title: time }, `${clock(Date.parse(time))} ${source} `), marked));
}

/** @param {Source} source */
function logs(source) {
  const search = use(`search ${source.targets}`, { query: '' });
  const query = search.query.toLowerCase();
  // Any task may have written a whole page. One line more shows whether there are earlier ones.
  const page = selection(source, PAGE_LINES + 1, search.query);
  const log = use(`log ${page}`, /** @type {Log} */ ({ lines: [], size: PAGE_LINES, error: '' }), async (state, stop) => {
    await sleep(query ? TYPING_MS : 0);
    // The log of an ended task has an end, and little reason to be read again soon.
    keepFollowing(stop, state, (signal) => read(state, state.lines, `${page}&follow=1`, signal).then(() => sleep(30_000)));
  });
  const found = log.held ?? log.lines;
  async function showEarlier() {
    hold();
    const { held = [], size } = log;
    // The limit is in milliseconds, so the response also has these lines that are already shown.
    const until = held[held.length - size].time.slice(0, 23);
    const repeated = held.slice(-size).filter(({ time }) => time.startsWith(until)).length;
    const earlier = `${selection(source, PAGE_LINES + 1 + repeated, search.query)}&until=${until}Z`;
    await read(log, held, earlier, AbortSignal.timeout(DOWNLOAD_TIMEOUT_MS))
      .then(() => update(log, { size: size + PAGE_LINES }), (error) => update(log, { error: messageOf(error) }));
  }
  const hold = () => update(log, { held: log.held ?? [...log.lines] });
  const resume = () => update(log, { held: undefined, size: PAGE_LINES });
  const onscroll = (/** @type {any} */ { target: box }) => void (box.scrollHeight - box.scrollTop - box.clientHeight > 30 && hold());
  const drawn = (/** @type {Element} */ box) => log.held || box.scrollTo(0, box.scrollHeight);
  return panel(source.title, [
    source.link,
    filterField('Search the log', search), h('button', { onclick: log.held ? resume : hold }, log.held ? 'Follow' : 'Pause'),
    downloadButton(log, source),
  ],
    warning(log.error),
    h('div.console.log', { role: 'log', 'aria-label': 'Log', 'aria-live': 'off', tabindex: 0, onscroll, drawn, onselectstart: hold },
      found.length > log.size && h('button', { onclick: showEarlier }, 'Earlier lines'),
      found.slice(-log.size).map((line) => lineView(line, query)),
      !found.length && h('span.soft', {}, query ? 'No matching lines.' : 'No lines yet.')),
    h('div.between.note', {}, count(Math.min(found.length, log.size), 'line'), command([source.noun, 'logs', '-f', ...option('--grep', pattern(search.query)), source.name])));
}

/** @type {(service: Service, task: string) => VNode} */
export function serviceLogs({ ID, Name, Desired }, task) {
  const noun = 'service';
  if (!task) return logs({ title: 'Logs of all tasks', noun, name: Name, targets: [ID], tasks: Desired });

  const link = h('a', { href: href('services', Name, 'logs') }, 'All tasks');
  return logs({ title: 'Logs of one task', noun, name: task, targets: [task], tasks: 1, link });
}

/** @param {StackRow} stack */
export const stackLogs = ({ Name, services }) => logs({
  title: 'Logs of all services',
  noun: 'stack',
  name: Name,
  targets: services.map(({ ID }) => ID),
  tasks: services.reduce((sum, { Desired }) => sum + Math.max(Desired, 1), 0),
});
