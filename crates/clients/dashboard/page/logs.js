// Live logs of a stack, a service or one task, merged by time.

import { chunks, messageOf, request, sleep } from './api.js';
import { h } from './dom.js';
import { clock, count, href } from './format.js';
import { keepFollowing, redraw, update, use } from './store.js';
import { command, commandLine, filterField, panel, warning } from './widgets.js';

/** @typedef {{ id: number, time: string, source: string, text: string, folded: string, view?: VNode, query?: string }} Line */
/** `held`: the lines in sight while the reader has scrolled up.
 * @typedef {{ lines: Line[], held?: Line[], size: number, query: string, error: string }} Log */
/**
 * @typedef {object} Source
 * @property {string} title
 * @property {'stack' | 'service'} noun The command that prints the same lines.
 * @property {string} name
 * @property {string[]} targets The IDs of services or tasks.
 * @property {number} tasks
 * @property {Child} [link]
 */

const FIRST_LINES = 2000;
const LINES_MAX = 10_000;
const LINE_CHARS_MAX = 4000;
const DOWNLOAD_LINES = 100_000;
const DOWNLOAD_TIMEOUT_MS = 120_000;
const PAGE_LINES = 150;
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
  return { id: ++lastId, time, source, text, folded: `${source} ${text}`.toLowerCase() };
}

/** @param {Log} log @param {string} query @param {AbortSignal} signal */
async function follow(log, query, signal) {
  const answer = await request(`/shoal/logs?stdout=1&stderr=1&timestamps=1&details=1&follow=1&${query}`, { signal });
  update(log, { error: '' });
  // A new connection repeats lines. They are counted, since equal ones may have one time.
  const identity = (/** @type {Line} */ line) => line.time + line.folded;
  const known = Map.groupBy(log.lines, identity);
  for await (const { stream, text } of frames(answer)) {
    redraw();
    if (stream === SYSTEM_STREAM) {
      log.error = text;
      continue;
    }
    const line = parse(text);
    if (known.get(identity(line))?.pop()) continue;
    log.lines.splice(log.lines.findLastIndex((other) => other.time <= line.time) + 1, 0, line);
    if (log.lines.length > LINES_MAX) log.lines.shift();
  }
  // The log of an ended task has an end, and little reason to be read again soon.
  await sleep(30_000);
}

/** @type {(source: Source, tail: number) => string} */
const selection = ({ targets }, tail) => `${targets.map((id) => `target=${encodeURIComponent(id)}&`).join('')}tail=${tail}`;

/** @param {Source} source @param {number} tail */
async function download(source, tail) {
  const path = `/shoal/logs?stdout=1&stderr=1&timestamps=1&details=1&${selection(source, tail)}`;
  const lines = [];
  let problem = '';
  for await (const frame of frames(await request(path, { signal: AbortSignal.timeout(DOWNLOAD_TIMEOUT_MS) }))) {
    if (frame.stream === SYSTEM_STREAM) problem = frame.text;
    else {
      const line = parse(frame.text, Infinity);
      lines.push(`${line.time} ${line.source} | ${line.text}\n`);
    }
  }

  const url = URL.createObjectURL(new Blob(lines, { type: 'text/plain' }));
  Object.assign(document.createElement('a'), { href: url, download: `${source.name}.log` }).click();
  setTimeout(() => URL.revokeObjectURL(url), DOWNLOAD_TIMEOUT_MS);
  if (problem) throw new Error(problem);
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
  if (line.query === query) return line.view;
  const { id, time, source, text } = line;
  const at = query ? text.toLowerCase().indexOf(query) : -1;
  const marked = at < 0 ? text : [text.slice(0, at), h('mark', {}, text.slice(at, at + query.length)), text.slice(at + query.length)];
  const tone = /\b(error|fatal|panic)\b/i.test(text) ? 'bad' : /\bwarn(ing)?\b/i.test(text) && 'warn';
  line.query = query;
  return (line.view = h('div', { key: id, class: tone }, h('span.soft', { title: time }, `${clock(Date.parse(time))} ${source} `), marked));
}

/** @param {Source} source */
function logs(source) {
  const tail = Math.ceil(FIRST_LINES / Math.max(source.tasks, 2));
  const log = use(`log ${source.targets}`, /** @type {Log} */ ({ lines: [], size: PAGE_LINES, query: '', error: '' }),
    (state, stop) => keepFollowing(stop, state, (signal) => follow(state, selection(source, tail), signal)));
  const query = log.query.toLowerCase();
  const found = (log.held ?? log.lines).filter((line) => line.folded.includes(query));
  const hold = () => update(log, { held: log.held ?? [...log.lines] });
  const resume = () => update(log, { held: undefined, size: PAGE_LINES });
  const onscroll = (/** @type {any} */ { target: box }) => void (box.scrollHeight - box.scrollTop - box.clientHeight > 30 && hold());
  const drawn = (/** @type {Element} */ box) => log.held || box.scrollTo(0, box.scrollHeight);
  return panel(source.title, [
    source.link,
    filterField('Search the log', log), h('button', { onclick: log.held ? resume : hold }, log.held ? 'Follow' : 'Pause'),
    downloadButton(log, source),
  ],
    warning(log.error),
    h('div.console.log', { role: 'log', 'aria-label': 'Log', 'aria-live': 'off', tabindex: 0, onscroll, drawn, onselectstart: hold },
      found.length > log.size && h('button', { onclick: () => (hold(), (log.size += PAGE_LINES)) }, 'Earlier lines'),
      found.slice(-log.size).map((line) => lineView(line, query)),
      !found.length && h('span.soft', {}, query ? 'No matching lines.' : 'No lines yet.')),
    h('div.between.note', {}, count(found.length, 'line'), command([source.noun, 'logs', '-f', source.name])));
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
