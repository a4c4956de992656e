/** The state of a node, and which changes only that node can make. Pure. */

import { NODE_MAINTENANCE, worst } from './health.js';

/** A node is red only if it does not answer, and is not in maintenance. @param {Check[]} checks @returns {Tone} */
export function nodeTone(checks) {
  if (checks.some((check) => check.CheckID === NODE_MAINTENANCE)) return 'off';
  const tone = worst(checks);
  return tone === 'bad' && !checks.some((check) => check.CheckID === 'serfHealth' && check.Status === 'critical') ? 'warn' : tone;
}

/**
 * How an instance of a service can be taken out of the catalog so that it stays out.
 *
 * An agent registers what it knows of again and again, so only it can do that for its own; the catalog can for nodes without one.
 * @param {{Node: string, Address: string}} node @param {Check[]} checks of the instance and its node @param {string} here node of our agent
 * @returns {'agent' | 'catalog' | 'elsewhere'}
 */
export function remover(node, checks, here) {
  if (node.Node === here) return 'agent';
  return checks.some((check) => check.CheckID === 'serfHealth' && check.Status === 'passing') ? 'elsewhere' : 'catalog';
}

/**
 * Whether the page itself may admit and remove datacenters. Only a gateway can. With access control it takes the command line, which also
 * creates and deletes the ACL tokens of the datacenter.
 * @param {string | undefined} gateway that answers for the links @param {{node: string, acls: boolean}} agent of this page
 */
export const admitsHere = (gateway, { node, acls }) => gateway === node && !acls;

/** The release of Causeway that each member runs, by node name. @param {{Name: string, Tags?: Record<string, string>}[]} members */
export const releases = (members) => new Map(members.map(({ Name, Tags }) => [Name, Tags?.build?.split(':causeway-')[1] ?? '']));
