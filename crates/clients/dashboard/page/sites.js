// Links to the sites that services serve.

import { h } from './dom.js';
import { load } from './store.js';

/** A route may also have a wildcard or a pattern, which is no address. */
const ADDRESS = /^[a-z0-9.-]+(\/[\w.~/-]*)?$/i;

/** @param {WebRoute} route */
const nameOf = ({ Host, Path }) => Host + Path.replace(/^\/$/, '');

/** @param {WebRoute} route */
export function siteLink(route) {
  const name = nameOf(route);
  if (!ADDRESS.test(name)) return h('span.part', {}, name);

  const scheme = route.Issuer || route.IsPending || route.Error ? 'https' : 'http';
  return h('a.part', { href: `${scheme}://${name}`, target: '_blank', rel: 'noreferrer' }, name);
}

/**
 * Returns a function that links to the first `max` sites of some services.
 * @returns {(services: Service[], max: number) => Child}
 */
export function loadSites() {
  /** @type {Remote<WebRoute[]>} */
  const { value: routes = [] } = load('/shoal/web', { periodic: true });
  const byService = Map.groupBy(routes, (route) => route.Service);

  return (services, max) => {
    const own = services.flatMap(({ Name }) => byService.get(Name) ?? []);
    const sites = [...new Map(own.map((route) => [nameOf(route), route])).values()];
    return sites.length > 0 && [
      sites.slice(0, max).map((route, index) => [index > 0 && ', ', siteLink(route)]),
      sites.length > max && ` +${sites.length - max}`,
    ];
  };
}
