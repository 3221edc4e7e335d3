// Indentation for the editor: Enter keeps it, and Tab and Shift+Tab change it.
//
// Tab only indents once the user has clicked or typed in the text, and until they press Escape.
// Someone who tabs through the page is therefore never trapped, and changes nothing.

/** Replaces a range of the text, and then selects `select` or puts the caret behind it.
 * @typedef {{ from: number, to: number, text: string, select?: [number, number] }} Edit */

const STEP = '  ';
/** A YAML key without a value, or with a block of text. */
const OPENS_BLOCK = /^[^#]*:(\s+(&\S+|[|>][+-]?))?\s*$/;
const MODIFIERS = ['Shift', 'Control', 'Alt', 'Meta'];

/** The text areas in which Tab indents. @type {WeakSet<HTMLTextAreaElement>} */
const engaged = new WeakSet();

/** @type {(text: string, position: number) => number} */
const lineStart = (text, position) => text.slice(0, position).lastIndexOf('\n') + 1;

/** @type {(text: string, from: number, to: number) => Edit} */
function newLine(text, from, to) {
  const line = text.slice(lineStart(text, from), from);
  const [, margin = '', dash = ''] = line.match(/^([ \t]*)(- +)?/) ?? [];
  const deeper = OPENS_BLOCK.test(line) ? ' '.repeat(dash.length) + STEP : '';
  return { from, to, text: `\n${margin}${deeper}` };
}

/**
 * Changes every line that the selection touches, and keeps the selection on the same text.
 * @type {(text: string, from: number, to: number, change: (line: string) => string) => Edit}
 */
function shiftLines(text, from, to, change) {
  const start = lineStart(text, from);
  // A selection that ends at the start of a line doesn't include that line.
  const last = to > from && text[to - 1] === '\n' ? to - 1 : to;
  const end = `${text}\n`.indexOf('\n', last);
  const lines = text.slice(start, end).split('\n');
  const changed = lines.map(change).join('\n');

  const firstGrowth = change(lines[0]).length - lines[0].length;
  const growth = changed.length - (end - start);
  const anchor = from === start ? start : Math.max(start, from + firstGrowth);
  return { from: start, to: end, text: changed, select: [anchor, Math.max(anchor, to + growth)] };
}

/** @type {(box: HTMLTextAreaElement, event: KeyboardEvent) => Edit | undefined} */
function decideEdit(box, { key, shiftKey }) {
  const { value, selectionStart: from, selectionEnd: to } = box;
  if (key === 'Enter') return newLine(value, from, to);
  if (key !== 'Tab' || !engaged.has(box)) return undefined;

  if (shiftKey) return shiftLines(value, from, to, (line) => line.replace(/^( {1,2}|\t)/, ''));
  if (from === to) return { from, to, text: STEP };
  return shiftLines(value, from, to, (line) => line && STEP + line);
}

/** @type {(box: HTMLTextAreaElement, edit: Edit) => void} */
function applyEdit(box, { from, to, text, select }) {
  if (select && box.value.slice(from, to) === text) return;

  box.setSelectionRange(from, to);
  // This command is deprecated, but every other way to change the text erases the undo history.
  document.execCommand(text ? 'insertText' : 'delete', false, text);
  if (select) box.setSelectionRange(...select);
}

/** @param {KeyboardEvent & { target: HTMLTextAreaElement }} event */
function onkeydown(event) {
  const { target: box, key } = event;
  if (key === 'Escape') engaged.delete(box);
  else if (key !== 'Tab' && !MODIFIERS.includes(key)) engaged.add(box);
  if (event.isComposing || event.ctrlKey || event.altKey || event.metaKey) return;

  const edit = decideEdit(box, event);
  if (!edit) return;
  event.preventDefault();
  applyEdit(box, edit);
}

export const INDENT_HELP = 'Tab and Shift+Tab indent. To leave the editor, press Esc and then Tab.';

/** The props of a text area that indents. */
export const INDENTING = {
  'aria-description': INDENT_HELP,
  onkeydown,
  onpointerdown: (/** @type {any} */ { target }) => void engaged.add(target),
  onblur: (/** @type {any} */ { target }) => void engaged.delete(target),
};
