/** Draws the page that the address means. */

import { usePath } from './address.js';
import { useToken } from './data/token.js';
import { Now } from './pages/now.js';
import { Frame, LazySettings } from './parts/frame.js';
import { Link } from './parts/words.js';
import { parse, to } from './route.js';
import { html, render, useEffect, useErrorBoundary, useState } from './ui.js';

/** Pages that are there, */
const loaded = new Map(Object.entries({ now: Now, missing: Missing }));
/** and how the others are brought when they are first opened. @type {{[page: string]: () => Promise<any>}} */
const OTHERS = {
  datacenters: async () => (await import('./pages/datacenters.js')).Datacenters,
  datacenter: async () => (await import('./pages/datacenter.js')).Datacenter,
  services: async () => (await import('./pages/services.js')).Services,
  service: async () => (await import('./pages/service.js')).Service,
  nodes: async () => (await import('./pages/nodes.js')).Nodes,
  node: async () => (await import('./pages/node.js')).Node,
  keys: async () => (await import('./pages/keys.js')).Keys,
  access: async () => (await import('./pages/access.js')).Access,
};

function App() {
  const route = parse(usePath());
  useToken();
  const { page, dc, name, kind, key: path, make, why } = route;
  useEffect(() => {
    const parts = [path, name, page === 'now' ? '' : page, dc];
    document.title = [...parts.filter(Boolean), 'Causeway'].join(' · ');
  }, [page, dc, name, path]);
  const place = `${page} ${dc} ${name} ${kind}`;
  return html`<${Frame} route=${route}>
      <${Guarded} key=${place} page=${page} props=${{ dc, name, kind, path, make, why }} />
    <//>
    <${LazySettings} />`;
}

/** A fault of one page leaves the menu and the others. @param {{page: string, props: any}} props */
function Guarded({ page, props }) {
  const [fault] = useErrorBoundary((error) => console.error(error));
  const [missing, miss] = useState(/** @type {unknown} */ (undefined));
  const [, draw] = useState(0);
  useEffect(() => {
    if (loaded.has(page)) return;
    OTHERS[page]().then((component) => {
      loaded.set(page, component);
      draw((n) => n + 1);
    }, miss);
  }, []);
  const error = fault ?? missing;
  if (error) return html`<h1 tabindex="-1">This page failed</h1><p class="note bad" role="alert">${String(error)}</p><p>Reload the page, or go to the <${Link} to=${to.now()}>start page<//>.</p>`;
  const Page = loaded.get(page);
  return Page && html`<${Page} ...${props} />`;
}

/** @param {{why: string}} props */
function Missing({ why }) {
  return html`<h1 tabindex="-1">Page not found</h1><p class="note">${why} Go to the <${Link} to=${to.now()}>start page<//>.</p>`;
}

// The frame of index.html gives way to the one that works.
document.body.replaceChildren();
render(html`<${App} />`, document.body);
