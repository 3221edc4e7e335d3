// Tables. A long one scrolls in its own box, has rows of one height, and draws those in sight.

import { h } from './dom.js';
import { update, use } from './store.js';
import { note } from './widgets.js';

const SHORT_ROWS_MAX = 40;
/** As `.long tr` of the style sheet. */
const ROW_PX = 44;
/** Rows beyond each edge, so that Tab always finds a next one. */
const SPARE_ROWS = 4;

/**
 * @template {{ ID: string }} T
 * @param {string} label @param {Column<T>[]} columns
 * @param {T[]} rows @param {Child} empty
 */
export function table(label, columns, rows, empty) {
  if (!rows.length) return note(empty);
  const box = use(`table ${label} ${location.hash}`, { top: 0 });
  const isLong = rows.length > SHORT_ROWS_MAX;
  const size = isLong ? Math.ceil((0.7 * innerHeight) / ROW_PX) + 2 * SPARE_ROWS : rows.length;
  const first = Math.max(0, Math.min(Math.floor(box.top / ROW_PX) - SPARE_ROWS, rows.length - size));
  const shown = rows.slice(first, first + size).map((row, index) =>
    h('tr', { key: row.ID, 'aria-rowindex': first + index + 2 },
      columns.map((column) => h('td', { class: column.class, 'data-head': column.head }, column.cell(row)))));
  const gap = (/** @type {number} */ amount) =>
    amount > 0 && h('tr', { 'aria-hidden': 'true', style: { height: `${amount * ROW_PX}px` } });
  const onscroll = (/** @type {any} */ event) => update(box, { top: event.target.scrollTop });
  return h('div.rows', isLong ? { class: 'long', tabindex: 0, role: 'group', 'aria-label': label, onscroll, onmouseover } : { drawn: fit, onmouseover },
    h('table', { 'aria-label': label, 'aria-rowcount': rows.length + 1 },
      h('thead', {}, h('tr', { 'aria-rowindex': 1 }, columns.map((one) => h('th', { scope: 'col', class: one.class }, one.head)))),
      h('tbody', {}, gap(first), shown, gap(rows.length - first - size))));
}

/** Names never wrap, so a table that is too wide for its box shows each row as a card instead. @param {HTMLElement} box */
function fit(box) {
  if (box.clientWidth >= Number(box.dataset.needs)) delete box.dataset.needs;
  if (!box.dataset.needs && box.scrollWidth > box.clientWidth) box.dataset.needs = String(box.scrollWidth);
}

/** A cell that is cut off gets its whole text as a tip. @param {any} event */
function onmouseover({ target }) {
  const cell = target.closest('td');
  if (cell) cell.title = cell.scrollWidth > cell.clientWidth ? cell.textContent : '';
}
