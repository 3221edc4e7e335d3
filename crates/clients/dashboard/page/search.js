// The search in the header. `/` leads to it, arrows choose, Enter opens.

import { h } from './dom.js';
import { href } from './format.js';
import { seesCluster } from './roles.js';
import { update } from './store.js';

const HITS_MAX = 8;
const state = { query: '', chosen: 0 };

addEventListener('keydown', (event) => {
  if (event.key !== '/' || document.activeElement?.matches('input, textarea, select')) return;
  event.preventDefault();
  document.getElementById('search')?.focus();
});

/** @param {Cluster} [cluster] */
function find(cluster) {
  const query = state.query.trim().toLowerCase();
  if (!query || !cluster) return [];
  const all = [
    ...cluster.Services.map(({ Name, Image, Ports }) => ({ Name, kind: 'service', more: `${Image} ${Ports}`, path: ['services', Name] })),
    ...[...new Set(cluster.Services.map(({ Stack }) => Stack))].map((Name) => ({ Name, kind: 'stack', more: '', path: ['stacks', Name] })),
    ...cluster.Nodes.filter(seesCluster).map(({ ID, Name, Address }) => ({ Name, kind: 'node', more: Address, path: ['nodes', ID] })),
    ...[...new Set(cluster.Services.filter(seesCluster).flatMap(({ Volumes }) => Volumes))].map((Name) => ({ Name, kind: 'volume', more: '', path: ['volumes', Name] })),
    ...cluster.Networks.map(({ Name, Subnets }) => ({ Name, kind: 'network', more: Subnets, path: ['networks', Name] })),
    ...cluster.Files.map(({ Name, Kind }) => ({ Name, kind: Kind, more: '', path: ['secrets', Name] })),
  ];
  const rank = (/** @type {string} */ name) => (name.toLowerCase().includes(query) ? name.length : 1000);
  const hits = all.filter(({ Name, more }) => `${Name} ${more}`.toLowerCase().includes(query));
  return hits.sort((a, b) => rank(a.Name) - rank(b.Name)).slice(0, HITS_MAX);
}

/** @param {Cluster} [cluster] */
export function search(cluster) {
  const hits = find(cluster);
  const close = () => update(state, { query: '' });
  const open = (/** @type {string[]} */ path) => ((location.hash = href(...path)), close());
  const onkeydown = (/** @type {KeyboardEvent} */ { key }) => {
    // Keys may come faster than draws.
    const current = find(cluster);
    const step = { ArrowDown: 1, ArrowUp: current.length - 1 }[key];
    if (step && current.length) update(state, { chosen: (state.chosen + step) % current.length });
    if (key === 'Enter' && current[state.chosen]) open(current[state.chosen].path);
  };
  return h('div.search', { role: 'search' },
    h('input', {
      id: 'search', type: 'search', role: 'combobox', placeholder: 'Find anything  /', autocomplete: 'off', value: state.query,
      'aria-label': 'Find a stack, service, node, volume, network or secret', 'aria-keyshortcuts': '/', 'aria-controls': 'hits',
      'aria-expanded': String(hits.length > 0), 'aria-activedescendant': hits.length > 0 && `hit-${state.chosen}`,
      oninput: (/** @type {any} */ event) => update(state, { query: event.target.value, chosen: 0 }), onkeydown, onblur: close,
    }),
    h('ul.hits', { id: 'hits', role: 'listbox', 'aria-label': 'Results', hidden: !hits.length }, hits.map(({ Name, kind, path }, index) =>
      h('li.between', { id: `hit-${index}`, role: 'option', 'aria-selected': String(index === state.chosen), onmousedown: () => open(path) },
        Name, h('small', {}, kind)))),
    state.query && !hits.length && h('p.hits.note', { role: 'status' }, 'Nothing found.'));
}
