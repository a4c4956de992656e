// Compares the page with `verdicts`, the output of `causeway health -format json`. A function's body; gives a list of contradictions.
const wrong = [];
const [main, all] = [document.querySelector('main'), (selector, root = document) => [...root.querySelectorAll(selector)]];
const path = location.pathname.replace('/ui/', '');
if (!main.querySelector('h1') || /Loading|Reading .* …/.test(main.innerText)) return ['it is still loading'];

/** The colours that a datacenter may have. One that the verdict does not list is not known. */
function tonesOf(dc) {
  const { State: state, Findings: [worst] = [] } = verdicts.find((one) => one.Datacenter === dc) ?? {};
  if (state === 'unavailable') return worst.Severity === 'unknown' ? ['none'] : ['bad'];
  return { healthy: ['good'], failing: ['warn', 'bad'] }[state] ?? ['none'];
}
const answers = (dc) => ['healthy', 'failing'].includes(verdicts.find((one) => one.Datacenter === dc)?.State);
const expect = (isSo, what) => isSo || wrong.push(what);
const hasTone = (element, dc, what) => expect(tonesOf(dc).some((tone) => element?.classList.contains(tone)), `${what} of ${dc} is "${element?.getAttribute('class')}", not ${tonesOf(dc)}`);
/** Events of the past may be green. */
const ticks = (root) => all('.sign.good, .counts .good, td > .good', root).filter((one) => !one.closest('li:has(.when)'));
const listed = ['dc1', 'dc2'].filter((dc) => verdicts.some((one) => one.Datacenter === dc));
const isWell = verdicts.length > 0 && verdicts.every((one) => one.State === 'healthy');
const alert = document.querySelector('body > [role=alert]');

if (path === '' || path === '~datacenters') {
  const spot = (dc) => all('.map .spot').find((one) => one.getAttribute('aria-label').startsWith(dc));
  const hasMap = listed.includes('dc2') || spot('dc2');
  if (hasMap) for (const dc of ['dc1', 'dc2']) hasTone(spot(dc), dc, 'the spot');
  if (!hasMap) expect(alert?.innerText.includes('Other datacenters may be missing'), 'dc2 is left out without a word');
  const hasPath = !verdicts.some((one) => one.Findings.some(({ Name: name }) => name === 'link' || name === 'gateways')) && verdicts.length > 0;
  if (!hasPath) expect(!document.querySelector('.map line.good'), 'a dead link is green');
}
if (path === '') {
  expect(isWell === main.querySelector('h1').innerText.includes('All is well'), 'the headline is wrong');
  if (!answers('dc1') || !answers('dc2')) expect(!main.innerText.includes('All checks are passing'), 'unknown checks pass');
  for (const finding of verdicts.flatMap((one) => one.Findings).filter((one) => !one.Cause && one.Severity === 'failure')) {
    const row = all('.causes li').find((one) => one.innerText.toLowerCase().includes(finding.Summary.toLowerCase()));
    expect(finding.Since && row?.querySelector('time'), `"${finding.Summary}" is missing, or has no time`);
  }
} else if (path === '~datacenters') {
  for (const row of all('.rows tbody tr')) {
    const dc = row.querySelector('.main').innerText;
    hasTone(row.querySelector('.sign'), dc, 'the row');
    expect(answers(dc) || !row.querySelector('.counts'), `the instances of ${dc} are counted as current`);
  }
  expect(all('.rows tbody tr').length >= listed.length, 'a row is missing');
} else if (path.startsWith('~datacenters/')) {
  const dc = path.split('/')[1];
  if (listed.includes(dc) || main.querySelector('h1 .sign')) hasTone(main.querySelector('h1 .sign'), dc, 'the heading');
  expect(answers(dc) || !ticks(main).length, 'something is green');
} else if (path === 'any/services') {
  for (const dc of listed) {
    const tags = all('.some a').filter((one) => one.innerText === dc);
    if (answers(dc)) expect(tags.some((one) => one.matches('.good')), `no service of ${dc} is green`);
    else expect(!tags.some((one) => one.matches('.good')) && (alert || all('.note').some((one) => one.innerText.includes(dc))), `${dc} is green or left out`);
  }
} else if (path === 'dc1/services/web') {
  for (const dc of listed) {
    const panel = all('.places .panel').find((one) => one.querySelector('h2 a').innerText === dc);
    expect(panel && answers(dc) === all('.sign.good', panel).length > 0, `the panel of ${dc} is missing or wrong`);
  }
  expect((answers('dc1') && answers('dc2')) === main.querySelector('h1 .sign').matches('.good'), 'the heading is wrong');
} else {
  const [dc, kind] = path.split('/');
  if (answers(dc) && (kind === 'services' || kind === 'nodes')) expect(ticks(main).length > 0, 'nothing is green');
  if (!answers(dc)) expect(!ticks(main).length && alert?.innerText.includes('not current') && alert.querySelector('time'), 'it does not say since when it is old');
}
expect(!main.innerText.includes('hidden by your permissions'), 'an outage is taken for a lack of permissions');
if (!path.endsWith('/web')) expect(all('.age').length <= 1, 'the age of the data is said twice');
return wrong;
