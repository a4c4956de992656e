// Draws a map of fifty datacenters as wide as the window; gives pairs of labels that touch, and how many datacenters moved when two were cut
// off. A function's body.
const files = document.querySelector('script[type=module]').src.replace('main.js', '');
const { FederationMap } = await import(`${files}parts/map.js`);
const { datacenters, memory } = await import(`${files}model/federation.js`);
const { judge } = await import(`${files}model/state.js`);
const { html, render } = await import(`${files}ui.js`);
const hub = (i) => `hub-${i % 3}`;
const name = (i) => (i < 3 ? hub(i) : i % 5 ? `site-${i}` : `somewhere-else-${i}`);
const site = (i, cut) => ({
  Datacenter: name(i), Local: i === 3, State: cut ? 'unreachable' : 'linked', SinceMs: 754_000, RttUs: 1000 * i,
  Path: i === 0 ? 'quic' : 'relay', Candidates: [{ Chosen: true, Via: hub(i), Reason: '' }], Links: [], LastError: '',
  Neighbours: cut ? [] : i < 3 ? Array.from({ length: 47 }, (_, k) => k + 3).filter((k) => k % 3 === i).map(name) : [hub(i)],
});
const known = memory();
const box = document.createElement('div');
document.body.append(box);
const places = async (cut) => {
  const sites = Array.from({ length: 50 }, (_, i) => site(i, cut.includes(i)));
  render(html`<${FederationMap} all=${judge(datacenters(sites, known, Date.now()), { links: { data: {} }, verdicts: [], now: Date.now() })} height=${600} />`, box);
  while (box.querySelectorAll('.spot').length < 50 || box.querySelectorAll('.away').length < cut.length) await new Promise(requestAnimationFrame);
  return new Map([...box.querySelectorAll('.spot')].map((spot) => [spot.getAttribute('aria-label').split(',')[0], spot]));
};
const at = (spots) => new Map([...spots].map(([name, spot]) => [name, `${spot.querySelector('circle').cx.baseVal.value} ${spot.querySelector('circle').cy.baseVal.value}`]));
const before = at(await places([]));
const spots = await places([10, 20]);
const after = at(spots);
const boxes = [...spots].map(([name, spot]) => [name, spot.querySelector('text').getBBox()]);
const touching = boxes.flatMap(([a, one], i) =>
  boxes.slice(i + 1).filter(([, two]) => one.x < two.x + two.width && two.x < one.x + one.width && one.y < two.y + two.height && two.y < one.y + one.height).map(([b]) => `${a} ${b}`),
);
const outside = boxes.filter(([, one]) => one.x < 0 || one.x + one.width > box.clientWidth).map(([name]) => `${name} is cut`);
const moved = [...before].filter(([name, place]) => after.get(name) !== place).map(([name]) => `${name} moved`);
box.remove();
return [...touching, ...outside, ...moved];
