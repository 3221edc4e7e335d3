// The host names that the cluster serves, with their certificates and traffic.

import { h } from './dom.js';
import { number } from './format.js';
import { load } from './store.js';
import { table } from './table.js';
import { heading, loaded, serviceLinks, tag, withoutNodes } from './widgets.js';

/** @param {WebRoute} route */
function certificate({ IsPending, Error, Issuer, ExpiresAt }) {
  if (IsPending) return tag('pending', 'idle');
  if (Error) return [tag('failed', 'bad'), ' ', Error];
  return Issuer ? `until ${new Date(ExpiresAt).toLocaleDateString()}` : 'none';
}

/** @type {(traffic: WebTraffic | undefined, key: 'MedianMs' | 'P99Ms') => string} */
const latency = (traffic, key) => (!traffic?.Requests ? '–' : traffic[key] === null ? 'over 10 s' : `≤ ${traffic[key]} ms`);

export function web() {
  /** @type {Remote<WebStats>} */
  const { value: stats } = load('/shoal/web/stats', { periodic: true });
  /** @type {Column<WebRoute & { ID: string }>[]} */
  const columns = [
    { head: 'Name', cell: ({ ID }) => h('span.name', {}, ID) },
    { head: 'Service', cell: ({ Service, Target }) => (Service ? serviceLinks([Service]) : Target) },
    { head: 'Certificate', class: 'text wide', cell: certificate },
    { head: 'Requests', class: 'narrow', cell: ({ Host }) => (stats ? number(stats.Names[Host]?.Requests ?? 0) : '–') },
    { head: 'Errors', class: 'narrow', cell: ({ Host }) => (stats ? number(stats.Names[Host]?.Errors ?? 0) : '–') },
    { head: 'Median', class: 'soft wide', cell: ({ Host }) => latency(stats?.Names[Host], 'MedianMs') },
    { head: '99th percentile', class: 'soft wide', cell: ({ Host }) => latency(stats?.Names[Host], 'P99Ms') },
  ];
  /** @param {WebRoute[]} routes */
  const list = (routes) => [
    table('Host names', columns, routes.map((route, at) => ({ ...route, ID: `${route.Host}${route.Path} ${at}` })), 'No service has a host name.'),
    withoutNodes(stats?.Missing ?? []),
  ];
  return [heading('Host names', 'Requests and 5xx errors are counted for each host name, since the proxies were started.'),
    h('div.panel', {}, loaded(load('/shoal/web', { periodic: true }), list))];
}
