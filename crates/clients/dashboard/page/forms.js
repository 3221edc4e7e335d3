// Form fields, and the command options that they turn into.

import { h } from './dom.js';
import { bound, prose } from './widgets.js';

export const VERBATIM = { spellcheck: 'false', autocapitalize: 'off', autocomplete: 'off' };
export const OBJECT_NAME = { required: true, pattern: '[A-Za-z0-9][\\w.\\-]*', title: 'Letters, digits, dots, - and _' };
export const STACK_NAME = { required: true, pattern: '[a-z0-9][a-z0-9_\\-]*', title: 'Lowercase letters, digits, - and _' };
export const DURATION = { pattern: '(\\d[\\d.]*[a-z]+)+|never|off', title: 'A number with its unit, such as 30s or 3d' };

/**
 * A text field, with several lines if `props` has `rows`. `props.hint` is shown below it.
 * @type {<T extends object>(label: string, form: T, name: keyof T, props?: Record<string, any>) => VNode}
 */
export const field = (label, form, name, { hint, ...props } = {}) =>
  h('div.field', { key: label },
    h('label.field', {}, label, h(props.rows ? 'textarea' : 'input', { ...VERBATIM, 'aria-description': hint, ...bound(form, name), ...props })),
    hint && h('small', {}, prose(hint)));

/** @type {<T extends object>(label: string, form: T, name: keyof T) => VNode} */
export const checkbox = (label, form, name) => h('label', {}, h('input', { type: 'checkbox', ...bound(form, name, 'checked') }), ` ${label}`);

/** @type {<T extends object>(label: string, form: T, name: keyof T, choices: Record<string, string>) => VNode} */
export const choice = (label, form, name, choices) =>
  h('label.field', {}, label, h('select', bound(form, name), Object.entries(choices).map(([value, text]) => h('option', { value }, text))));

/** Returns no words if the value is empty or false. @type {(flag: string, value: string | boolean) => string[]} */
export const option = (flag, value) => (value === true ? [flag] : value && value.trim() ? [flag, value.trim()] : []);

/** Repeats the option for each item of a comma-separated list. @type {(flag: string, list: string) => string[]} */
export const repeated = (flag, list) => list.split(/[\s,]+/).flatMap((item) => option(flag, item));

/** @type {(entry: string) => [string, string]} */
export const splitPair = (entry) => [entry.split('=', 1)[0], entry.replace(/^[^=]*=?/, '')];

/** Reads one NAME=VALUE from each line. @param {string} text */
export const parsePairs = (text) => Object.fromEntries(text.split('\n').map((line) => line.trimStart()).filter(Boolean).map(splitPair));

/** The props of a field for `parsePairs`. */
export const PAIRS = {
  rows: 3, placeholder: 'NAME=value',
  drawn(/** @type {HTMLTextAreaElement} */ box) {
    const wrong = box.value.split('\n').findIndex((line) => !/^\s*($|\w[^\s=]*=)/.test(line));
    box.setCustomValidity(wrong < 0 ? '' : `Write line ${wrong + 1} as NAME=value.`);
  },
};
