// A text editor with line numbers and indentation, which marks the line that an error points to.

import { h } from './dom.js';
import { sentence } from './format.js';
import { VERBATIM } from './forms.js';
import { INDENTING, INDENT_HELP } from './indent.js';
import { prose } from './widgets.js';

/** @typedef {{ line: number, message: string, hint?: string }} LineError */

/** The line height of `--mono` in the style sheet. */
const LINE_PX = 20;

/** Finds the errors that a failed command has reported as `FILE:LINE:COLUMN: message`, each with its hint.
 * @type {(run: Run | false | undefined, file: string) => LineError[]} */
export function errorsIn(run, file) {
  if (!run || !run.code) return [];
  return run.output.split('\n').filter((line) => !line.startsWith('WARNING')).flatMap((text, index, lines) => {
    const [, path = '', line, message] = text.match(/^(?:shoal:)?\s*(.+?):(\d+):\d+: (.*)/) ?? [];
    const hint = lines[index + 1]?.match(/^\s*hint: (.*)/)?.[1];
    // A file from standard input appears as `-` in the working directory.
    return (path.endsWith('/-') ? '-' : path) === file ? { line: Number(line), message, hint } : [];
  });
}

/** The text area is as high as its text, so that the numbers scroll with it.
 * @param {string} label @param {{ value?: string } & Record<string, any>} props @param {LineError[]} errors */
export function codeEditor(label, { rows, ...props }, errors = []) {
  const count = (props.value ?? '').split('\n').length;
  const numbers = Array.from({ length: count }, (_, index) => index + 1).join('\n');
  const reveal = (/** @type {Element} */ element) => element.scrollIntoView({ block: 'center' });
  return h('div.field', { key: label },
    h('div.editor', {}, h('div.lines', {},
      h('pre.gutter', { 'aria-hidden': 'true' }, numbers),
      errors.map(({ line }, index) =>
        h('div.mark', { key: line, created: index === 0 && reveal, style: { translate: `0 ${(Math.min(line, count) - 1) * LINE_PX}px` } })),
      // The extra row is for the horizontal scroll bar.
      h('textarea', { ...VERBATIM, ...INDENTING, ...props, wrap: 'off', rows: Math.max(rows, count + 1), 'aria-label': label, 'aria-invalid': errors.length > 0 && 'true' }))),
    h('small.keys', { 'aria-hidden': 'true' }, INDENT_HELP),
    errors.map(({ line, message, hint }) => h('div', { role: 'alert' },
      h('p.bad', {}, h('b', {}, `Line ${line}: `), prose(message)), hint && h('p', {}, prose(sentence(hint))))));
}
