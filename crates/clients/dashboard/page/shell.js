// A shell in a task. `shoal ui` keeps the terminal's screen; this draws its rows and sends keys.

import { jsonLines, messageOf, request } from './api.js';
import { h } from './dom.js';
import { href } from './format.js';
import { update, use } from './store.js';
import { loadTasks } from './tasks.js';
import { command, loaded, note, panel, warning } from './widgets.js';

/** @typedef {{ rows: [string, [string?, string?, string[]?]][][], applicationCursor?: boolean, bracketedPaste?: boolean }} Frame */
/** @typedef {{ keys?: string, size?: number[], scroll?: number }} Input */
/** @typedef {{ id?: string, screen: Frame, size: number[], pending?: Input, isSending?: boolean, end?: string }} Terminal */

/** As `.console` of the style sheet. */
const [ROW_PX, PADDING_PX] = [20, 14];
/** @type {Record<string, string>[]} */
const [CURSOR_KEYS, OTHER_KEYS] = [
  { ArrowUp: 'A', ArrowDown: 'B', ArrowRight: 'C', ArrowLeft: 'D', Home: 'H', End: 'F' },
  {
    Enter: '\r', Backspace: '\x7f', Tab: '\t', Escape: '\x1b', Delete: '\x1b[3~', PageUp: '\x1b[5~', PageDown: '\x1b[6~',
    F1: '\x1bOP', F2: '\x1bOQ', F3: '\x1bOR', F4: '\x1bOS', F5: '\x1b[15~', F6: '\x1b[17~', F7: '\x1b[18~', F8: '\x1b[19~',
    F9: '\x1b[20~', F10: '\x1b[21~',
  },
];

/** The bytes of a key; none for plain text, which comes as input. @param {KeyboardEvent} event @param {Frame} screen */
function encode({ key, ctrlKey, altKey, shiftKey, metaKey, isComposing }, screen) {
  if (metaKey || isComposing || (ctrlKey && (shiftKey || altKey || key === 'v')) || (shiftKey && key === 'Tab')) return '';
  if (CURSOR_KEYS[key]) return `\x1b${ctrlKey ? '[1;5' : screen.applicationCursor ? 'O' : '['}${CURSOR_KEYS[key]}`;
  if (ctrlKey && /^[a-z[\\\] ]$/i.test(key)) return String.fromCharCode(key.charCodeAt(0) & 31);
  return altKey && /^[a-z.]$/.test(key) ? `\x1b${key}` : OTHER_KEYS[key];
}

/** One request at a time, so that keys keep their order. @param {Terminal} terminal @param {Input} [input] */
async function send(terminal, input) {
  const { keys = '', scroll = 0, size } = terminal.pending ?? {};
  if (input) terminal.pending = { keys: keys + (input.keys ?? ''), scroll: scroll + (input.scroll ?? 0), size: input.size ?? size };
  const body = terminal.pending;
  if (!body || !terminal.id || terminal.isSending || terminal.end) return;
  Object.assign(terminal, { pending: undefined, isSending: true });
  await request(`/shells/${terminal.id}`, { body }).catch((error) => update(terminal, { end: messageOf(error) }));
  terminal.isSending = false;
  send(terminal);
}

/** @param {Terminal} terminal @param {string} task @param {AbortSignal} signal */
async function connect(terminal, task, signal) {
  // The draw that is under way measures the box.
  await null;
  terminal.pending = undefined;
  try {
    for await (const frame of jsonLines(await request('/shells', { body: { task, size: terminal.size }, signal }))) {
      update(terminal, frame);
      send(terminal);
    }
    update(terminal, { end: 'The shell has exited, or its node has become unreachable.' });
  } catch (error) {
    update(terminal, { end: messageOf(error) });
  }
}

/** @param {Terminal} terminal @param {HTMLElement} box */
function fit(terminal, box) {
  // The field for keys is ten characters wide.
  const columnPx = (box.querySelector('textarea')?.getBoundingClientRect().width ?? 80) / 10;
  const size = [(box.clientHeight - 2 * PADDING_PX) / ROW_PX, (box.clientWidth - 2 * PADDING_PX) / columnPx].map(Math.floor);
  if (String(size) !== String(terminal.size)) send(terminal, { size: (terminal.size = size) });
}

/** @param {Terminal} terminal */
function keyField(terminal) {
  const take = (/** @type {any} */ { target, isComposing }) => {
    if (isComposing) return;
    send(terminal, { keys: target.value.replaceAll('\n', '\r') });
    target.value = '';
  };
  return h('textarea', {
    'aria-label': 'Shell input', 'aria-describedby': 'shell-help', autocapitalize: 'off', spellcheck: 'false', oninput: take,
    created: (/** @type {HTMLElement} */ field) => (field.addEventListener('compositionend', take), field.focus()),
    onkeydown(/** @type {KeyboardEvent} */ event) {
      const keys = encode(event, terminal.screen);
      if (!keys) return;
      event.preventDefault();
      const pages = event.shiftKey && { PageUp: 1, PageDown: -1 }[event.key];
      send(terminal, pages ? { scroll: pages * terminal.size[0] } : { keys });
    },
    onpaste(/** @type {ClipboardEvent} */ event) {
      event.preventDefault();
      const text = event.clipboardData?.getData('text').replace(/\r?\n/g, '\r').replaceAll('\x1b', '');
      send(terminal, { keys: terminal.screen.bracketedPaste ? `\x1b[200~${text}\x1b[201~` : text });
    },
  });
}

/** @type {(terminal: Terminal, key: string) => VNode} */
const screenView = (terminal, key) =>
  h('div.console.terminal', {
    key, drawn: (/** @type {HTMLElement} */ box) => fit(terminal, box),
    onclick: (/** @type {any} */ event) => void (String(getSelection()) || event.currentTarget.querySelector('textarea').focus()),
    onwheel: (/** @type {WheelEvent} */ event) => (event.preventDefault(), send(terminal, { scroll: -3 * Math.sign(event.deltaY) })),
  },
    keyField(terminal),
    h('div', { role: 'log', 'aria-label': 'Shell output' }, terminal.screen.rows.map((runs) =>
      h('div', {}, runs.map(([text, [color, background, classes]]) => h('span', { class: classes?.join(' '), style: { color, background } }, text))))));

/** @param {Cluster} cluster @param {Service} service @param {string} wanted */
export const shell = (cluster, service, wanted) => loaded(loadTasks(`service=${service.ID}`), (tasks) => {
  const running = tasks.filter((task) => task.State === 'running');
  // The choice stays when its task ends: keys must never go to another container unasked.
  const choice = use(`shell choice ${service.ID} ${wanted}`, { round: 0, task: tasks.find((task) => task.ID === wanted) });
  const task = wanted ? choice.task : (choice.task ??= running.toSorted((a, b) => a.Since - b.Since)[0]);
  if (!task) return panel('Shell', null, note(wanted ? 'This task no longer exists.' : 'No task of this service is running.'));
  const key = `shell ${task.ID} ${choice.round}`;
  const terminal = use(key, /** @type {Terminal} */ ({ screen: { rows: [] }, size: [] }), (state, signal) => connect(state, task.ID, signal));
  const onchange = (/** @type {any} */ event) => (location.hash = href('services', service.Name, 'shell', event.target.value));
  const options = [task, ...running.filter((other) => other.ID !== task.ID).slice(0, 100)];
  const next = running.some(({ ID }) => ID === task.ID) ? task : running.find(({ Name }) => Name === task.Name) ?? running[0] ?? task;
  return panel('Shell', [
    terminal.end && h('button', { onclick: () => update(choice, { round: choice.round + 1, task: next }) }, next === task ? 'Reconnect' : `Open ${next.Name}`),
    h('select', { 'aria-label': 'Task', value: task.ID, onchange }, options.map(({ ID, Name, Node }) =>
      h('option', { key: ID, value: ID }, `${Name} on ${cluster.Nodes.find((node) => node.ID === Node)?.Name}${running.some((other) => other.ID === ID) ? '' : ' (ended)'}`))),
  ],
    warning(terminal.end), screenView(terminal, key),
    h('div.between.note', {}, h('span', { id: 'shell-help' }, 'Shift+Tab leaves the shell; Shift+Page Up scrolls.'), command(['exec', '-it', task.Name, 'sh'])));
});
