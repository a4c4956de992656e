/** The dialog that begins or ends the maintenance of this agent's node, or of one of its instances. */

import { request } from '../data/request.js';
import { html, useState } from '../ui.js';
import { Act, Dialog, Field } from './dialog.js';

/**
 * @param {{name: string, what: string, path: string, isOn: boolean, close: () => void}} props
 *   `what` lookups leave out; `path`: the agent's endpoint
 */
export function Maintenance({ name, what, path, isOn, close }) {
  // A colleague's change must not turn this dialog into its opposite.
  const [ends] = useState(isOn);
  const [reason, setReason] = useState('');
  const act = async () => {
    await request('PUT', `${path}?enable=${!ends}&reason=${encodeURIComponent(reason)}`);
    close();
  };
  return html`<${Dialog} title=${ends ? `End maintenance of ${name}` : `Maintenance of ${name}`} hasDraft=${reason !== ''} close=${close}>
    <p>${ends ? `Lookups return ${what} again once its checks pass.` : `Lookups leave out ${what} until maintenance ends.`}</p>
    ${!ends && html`<${Field} label="Reason" value=${reason} set=${setReason} />`}
    <footer><${Act} class="first" act=${act}>${ends ? 'Return to service' : 'Start maintenance'}<//><button type="button" onClick=${close}>Cancel</button></footer>
  <//>`;
}
