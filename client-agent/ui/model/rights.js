/** What exports and tokens allow, as far as the pages show it. Pure. */

/** A folder also counts if a key in it could be written. @param {string[] | null} patterns @param {string} name */
const hasKey = (patterns, name) => (patterns ?? []).some((prefix) => prefix === '*' || name.startsWith(prefix) || (/(^|\/)$/.test(name) && prefix.startsWith(name)));

/**
 * Whether another datacenter's exports let this one write there.
 * @param {{Open: boolean, Rules: any[] | null}} exports as `/v1/internal/exports` has them
 * @param {'key' | 'node' | 'service' | 'acl'} resource @param {string} name
 */
export function isExported({ Open: isOpen, Rules: rules }, resource, name) {
  if (isOpen) return true;
  return (rules ?? []).some((rule) => {
    if (!rule.Operations?.includes('write')) return false;
    if (resource === 'acl') return rule.Methods?.includes('acl');
    const covers = (/** @type {string} */ method) => !rule.Methods?.length || rule.Methods.includes(method);
    return resource === 'key' ? covers('kv') && hasKey(rule.KV, name) : covers('catalog') && rule.Services?.includes('*');
  });
}

/**
 * One source of the permissions of a token or a role.
 * @typedef {{text: string, kind?: string, id?: string, datacenters?: string[]}} Source
 *   `kind` and `id` name its page; `datacenters` is empty for all, and missing if they are not known
 */

/** The datacenters in which any of the sources applies. @param {Source[]} all @returns {Source['datacenters']} */
export function scopeOf(all) {
  if (all.some(({ datacenters }) => datacenters?.length === 0)) return [];
  if (all.some(({ datacenters }) => !datacenters)) return undefined;
  return [...new Set(all.flatMap(({ datacenters = [] }) => datacenters))].sort();
}

/** @param {any} item a token or a role @param {any[]} [policies] all of them @param {any[]} [roles] @returns {Source[]} */
export function sources(item, policies = [], roles = []) {
  const ofPolicy = (/** @type {any} */ { ID: id, Name: text }) => {
    const policy = policies.find((one) => one.ID === id);
    return { text, kind: 'policies', id, datacenters: policy && (policy.Datacenters ?? []) };
  };
  const ofRole = (/** @type {any} */ { ID: id, Name: name }) => {
    const role = roles.find((one) => one.ID === id);
    return { text: `role ${name}`, kind: 'roles', id, datacenters: role && scopeOf(sources(role, policies)) };
  };
  return [
    ...(item.Policies ?? []).map(ofPolicy),
    ...(item.Roles ?? []).map(ofRole),
    ...(item.ServiceIdentities ?? []).map((/** @type {any} */ one) => ({ text: `service ${one.ServiceName}`, datacenters: one.Datacenters ?? [] })),
    ...(item.NodeIdentities ?? []).map((/** @type {any} */ one) => ({ text: `node ${one.NodeName}`, datacenters: [one.Datacenter] })),
    ...(item.TemplatedPolicies ?? []).map((/** @type {any} */ one) => ({ text: one.TemplateName, datacenters: one.Datacenters ?? [] })),
  ];
}
