// Live logs of all tasks of a service, or of one.

import { chunks, messageOf, request, sleep } from './api.js';
import { h } from './dom.js';
import { clock, count, href } from './format.js';
import { keepFollowing, redraw, update, use } from './store.js';
import { command, commandLine, filterField, panel, warning } from './widgets.js';

/** @typedef {{ id: number, time: string, source: string, text: string, folded: string, view?: VNode, query?: string }} Line */
/** `held`: the lines in sight while the reader has scrolled up.
 * @typedef {{ lines: Line[], held?: Line[], size: number, query: string, error: string }} Log */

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

/** @param {string} target @param {number} tail */
async function download(target, tail) {
  const path = `/shoal/logs?stdout=1&stderr=1&timestamps=1&details=1&target=${encodeURIComponent(target)}&tail=${tail}`;
  const lines = [];
  let problem = '';
  for await (const frame of frames(await request(path, { signal: AbortSignal.timeout(DOWNLOAD_TIMEOUT_MS) }))) {
    if (frame.stream === SYSTEM_STREAM) problem = frame.text;
    else {
      const { time, source, text } = parse(frame.text, Infinity);
      lines.push(`${time} ${source} | ${text}\n`);
    }
  }

  const url = URL.createObjectURL(new Blob(lines, { type: 'text/plain' }));
  Object.assign(document.createElement('a'), { href: url, download: `${target}.log` }).click();
  setTimeout(() => URL.revokeObjectURL(url), DOWNLOAD_TIMEOUT_MS);
  if (problem) throw new Error(problem);
}

/** @param {Log} log @param {string} target @param {number} tasks */
function downloadButton(log, target, tasks) {
  const state = use(`download ${target}`, { isBusy: false });
  const tail = Math.ceil(DOWNLOAD_LINES / Math.max(tasks, 1));
  async function onclick() {
    if (state.isBusy) return;
    update(state, { isBusy: true });
    await download(target, tail).catch((error) => update(log, { error: `The download is incomplete: ${messageOf(error)}` }));
    update(state, { isBusy: false });
  }
  return h('button', { onclick, title: commandLine(['service', 'logs', '-t', '--tail', String(tail), target]) }, state.isBusy ? 'Downloading…' : 'Download');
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

/** @param {Service} service @param {string} task */
export function logs(service, task) {
  const tail = task ? 1000 : Math.ceil(2000 / Math.max(service.Desired, 2));
  const target = encodeURIComponent(task || service.ID);
  const log = use(`log ${target}`, /** @type {Log} */ ({ lines: [], size: PAGE_LINES, query: '', error: '' }),
    (state, stop) => keepFollowing(stop, state, (signal) => follow(state, `target=${target}&tail=${tail}`, signal)));
  const query = log.query.toLowerCase();
  const found = (log.held ?? log.lines).filter((line) => line.folded.includes(query));
  const hold = () => update(log, { held: log.held ?? [...log.lines] });
  const resume = () => update(log, { held: undefined, size: PAGE_LINES });
  const onscroll = (/** @type {any} */ { target: box }) => void (box.scrollHeight - box.scrollTop - box.clientHeight > 30 && hold());
  const drawn = (/** @type {Element} */ box) => log.held || box.scrollTo(0, box.scrollHeight);
  return panel(task ? 'Logs of one task' : 'Logs of all tasks', [
    task && h('a', { href: href('services', service.Name, 'logs') }, 'All tasks'),
    filterField('Search the log', log), h('button', { onclick: log.held ? resume : hold }, log.held ? 'Follow' : 'Pause'),
    downloadButton(log, task || service.Name, task ? 1 : service.Desired),
  ],
    warning(log.error),
    h('div.console.log', { role: 'log', 'aria-label': 'Log', 'aria-live': 'off', tabindex: 0, onscroll, drawn, onselectstart: hold },
      found.length > log.size && h('button', { onclick: () => (hold(), (log.size += PAGE_LINES)) }, 'Earlier lines'),
      found.slice(-log.size).map((line) => lineView(line, query)),
      !found.length && h('span.soft', {}, query ? 'No matching lines.' : 'No lines yet.')),
    h('div.between.note', {}, count(found.length, 'line'), command(['service', 'logs', '-f', task || service.Name])));
}
