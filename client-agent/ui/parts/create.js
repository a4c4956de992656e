/** Dialogs that create ACL tokens and policies. */

import { arrive } from '../address.js';
import { inDc, useRead, useWrites, wrote } from '../data/live.js';
import { request } from '../data/request.js';
import { byName } from '../model/order.js';
import { to } from '../route.js';
import { html, useState } from '../ui.js';
import { Answers } from './answers.js';
import { Act, Choice, Dialog, Field } from './dialog.js';
import { Copy } from './values.js';

/** @typedef {{dc: string, primary: string, writesGlobal: boolean, writesLocal: boolean, close: () => void}} Props */

const EXAMPLE = 'service "web" { policy = "write" }\nnode_prefix "" { policy = "read" }';
const EXPIRY = [['', 'never'], ['1h', 'after 1 hour'], ['8h', 'after 8 hours'], ['24h', 'after 24 hours']];

/** @param {Props} props */
export function NewPolicy({ primary, close }) {
  const [name, setName] = useState('');
  const [description, setDescription] = useState('');
  const [rules, setRules] = useState('');
  const act = async () => {
    const policy = await request('PUT', `/v1/acl/policy?${inDc(primary)}`, { Name: name.trim(), Description: description, Rules: rules });
    wrote();
    close();
    arrive(to.access(primary, 'policies', policy.ID));
  };
  return html`<${Dialog} title="New policy" hasDraft=${name + description + rules !== ''} close=${close}>
    <${Field} label="Name" name="name" value=${name} set=${setName} />
    <${Field} label="Description" name="description" value=${description} set=${setDescription} />
    <${Field} label="Rules, in HCL or JSON" name="rules" rows=${8} placeholder=${EXAMPLE} value=${rules} set=${setRules} />
    <footer><${Act} class="first" act=${act} disabled=${!name.trim() || !rules.trim()}>Create policy<//><button type="button" onClick=${close}>Cancel</button></footer>
  <//>`;
}

/** @param {Props} props */
export function NewToken({ dc, primary, writesGlobal, writesLocal, close }) {
  const [isLocal, setLocal] = useState(!writesGlobal);
  const query = `?${inDc(dc)}`;
  const [description, setDescription] = useState('');
  const [service, setService] = useState('');
  const [expiry, setExpiry] = useState('');
  const [policies, setPolicies] = useState(/** @type {string[]} */ ([]));
  const [roles, setRoles] = useState(/** @type {string[]} */ ([]));
  const [secret, setSecret] = useState('');
  const act = async () => {
    const token = await request('PUT', `/v1/acl/token?${inDc(isLocal ? dc : primary)}`, {
      Local: isLocal, Description: description, Policies: policies.map((ID) => ({ ID })), Roles: roles.map((ID) => ({ ID })),
      ServiceIdentities: service.trim() ? [{ ServiceName: service.trim() }] : [], ExpirationTTL: expiry || undefined,
    });
    setSecret(token.SecretID);
    wrote();
  };
  return html`<${Dialog} title="New token" hasDraft=${!secret && description + service !== ''} close=${close}>
    ${secret
      ? html`<p role="status">The token was created. Keep its secret as you would keep a password:</p><p><${Copy} text=${secret} /></p>`
      : html`<${Field} label="Description" name="description" value=${description} set=${setDescription} />
        <${Choices} title="Policies" query=${query} chosen=${policies} set=${setPolicies} />
        <${Choices} title="Roles" query=${query} chosen=${roles} set=${setRoles} />
        <div class="pair"><${Field} label="Service identity" name="service" placeholder="none" value=${service} set=${setService} />
          <${Field} label="Expires" name="expiry" options=${EXPIRY} value=${expiry} set=${setExpiry} /></div>
        <${Choice} checked=${isLocal} set=${setLocal} disabled=${isLocal ? !writesGlobal : !writesLocal}>Local: valid only in ${dc}<//>
        ${!writesGlobal && html`<p class="dim">A global token can only be written in the primary, ${primary}, which needs <code>acl:write</code> there.</p>`}`}
    <footer>${!secret && html`<${Act} class="first" act=${act} disabled=${!policies.length && !roles.length && !service.trim()}>Create token<//>`}
      <button type="button" onClick=${close}>${secret ? 'Close' : 'Cancel'}</button></footer>
  <//>`;
}

/** A checkbox for each policy or role. @param {{title: string, query: string, chosen: string[], set: (ids: string[]) => void}} props */
function Choices({ title, query, chosen, set }) {
  const kind = title.toLowerCase();
  const answer = useRead(`/v1/acl/${kind}${query}`, { every: 10_000, version: useWrites() });
  /** @type {{ID: string, Name: string}[]} */
  const all = [...(answer?.data ?? [])].sort((a, b) => byName(a.Name, b.Name));
  const toggle = (/** @type {string} */ id) => set(chosen.includes(id) ? chosen.filter((other) => other !== id) : [...chosen, id]);
  return html`<fieldset class="options"><legend>${title}</legend><${Answers} of=${[answer]} what=${kind} empty=${!all.length}>
    ${all.map(({ ID: id, Name: name }) => html`<${Choice} key=${id} checked=${chosen.includes(id)} set=${() => toggle(id)}>${name}<//>`)}
  <//></fieldset>`;
}
