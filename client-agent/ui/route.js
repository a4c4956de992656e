/**
 * Which page an address means, and which address a page has. Pure.
 *
 * The addresses are those of Consul's own web interface, so that links to it go on working. Pages that it does not have begin with `~`,
 * which no datacenter's name does.
 */

/** Kinds of items of access control, as addresses name them. */
export const KINDS = ['tokens', 'policies', 'roles', 'auth-methods'];

/** @param {string} text */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/**
 * @param {string} path what follows the root of the web interface
 * @returns {Route}
 */
export function parse(path) {
  let parts = path.split('/');
  // Consul Enterprise puts a partition and a namespace in front. Here, there is one of each.
  while (/^(_|~)default$/.test(parts[0] ?? '')) parts = parts.slice(1);
  const [first = '', second = '', third = ''] = parts.map(decode);
  if (first === '' || first === 'settings' || first === 'setting') return { page: 'now' };
  if (first === '~datacenters') return second ? { page: 'datacenter', dc: second } : { page: 'datacenters' };
  if (/^[~_]/.test(first)) return missing(`There is no page ${first}.`);
  const dc = first;
  switch (second) {
    case '':
    case 'services':
      return third ? { page: 'service', dc, name: third } : { page: 'services', dc };
    case 'nodes':
      return third ? { page: 'node', dc, name: third } : { page: 'nodes', dc };
    case 'kv':
      return keys(dc, parts.slice(2).join('/'));
    case 'acls':
      return { page: 'access', dc, kind: KINDS.includes(third) ? third : KINDS[0], name: decode(parts[3] ?? '') };
    case 'overview':
      return third === 'server-status' ? { page: 'datacenter', dc } : { page: 'now' };
    case 'peers':
      return third ? { page: 'datacenter', dc: third } : { page: 'datacenters' };
    case 'routing-config':
      return { page: 'service', dc, name: third };
    case 'intentions':
      return missing('There are no intentions: Causeway has no service mesh.');
    default:
      return missing(`There is no page ${second} of ${dc}.`);
  }
}

/** @param {string} why @returns {Route} */
function missing(why) {
  return { page: 'missing', why };
}

/** @param {string} dc @param {string} rest @returns {Route} */
function keys(dc, rest) {
  const found = /^(.+)\/edit$/.exec(rest);
  if (found) return { page: 'keys', dc, key: decode(found[1]) };
  const made = /^(.*\/)?create$/.exec(rest);
  if (made) return { page: 'keys', dc, key: decode(made[1] ?? ''), make: true };
  return { page: 'keys', dc, key: rest === '' || rest.endsWith('/') ? decode(rest) : `${decode(rest)}/` };
}

/** Escapes a name, or each part of a key. @param {string} text */
export const escape = (text) => text.split('/').map(encodeURIComponent).join('/');

const one = encodeURIComponent;

/** Addresses below the root of the web interface. */
export const to = {
  now: () => '',
  datacenters: () => '~datacenters',
  /** @param {string} dc */
  datacenter: (dc) => `~datacenters/${one(dc)}`,
  /** @param {string} dc @param {string} [status] */
  services: (dc, status) => `${one(dc)}/services${status ? `?status=${status}` : ''}`,
  /** @param {string} dc @param {string} name */
  service: (dc, name) => `${one(dc)}/services/${one(name)}`,
  /** @param {string} dc */
  nodes: (dc) => `${one(dc)}/nodes`,
  /** @param {string} dc @param {string} name */
  node: (dc, name) => `${one(dc)}/nodes/${one(name)}`,
  /** @param {string} dc @param {string} [key] a folder ends in a slash */
  keys: (dc, key = '') => `${one(dc)}/kv/${escape(key)}${key === '' || key.endsWith('/') ? '' : '/edit'}`,
  /** @param {string} dc @param {string} folder */
  newKey: (dc, folder) => `${one(dc)}/kv/${escape(folder)}create`,
  /** @param {string} dc @param {string} [kind] @param {string} [name] */
  access: (dc, kind = KINDS[0], name) => `${one(dc)}/acls/${kind}${name ? `/${one(name)}` : ''}`,
};
