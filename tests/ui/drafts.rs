//! Typed text stays, and a save changes only what was edited.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{ESCAPE, address};

/// The flags of `causeway lock`, which a floating-point number would round.
const LOCK_FLAGS: u64 = 3_304_740_253_564_472_344;
const BACKSPACE: char = '\u{e003}';

fn put(agent: &Node, key: &str, value: &str) {
    agent.put(&format!("/v1/kv/{key}"), value).ok().unwrap();
}

fn entry(agent: &Node, key: &str) -> Value {
    let answer = agent.get(&format!("/v1/kv/{key}"));
    answer.json().unwrap_or_default()[0].clone()
}

fn value(agent: &Node, key: &str) -> String {
    let bytes = STANDARD.decode(entry(agent, key)["Value"].as_str().unwrap_or_default());
    String::from_utf8(bytes.unwrap()).unwrap()
}

pub(super) fn edit(browser: &Browser) {
    browser.press("Edit");
    browser.see("document.activeElement.matches('textarea')");
}

fn save(browser: &Browser) {
    browser.press("Review the change");
    browser.press("Save");
    browser.see("document.querySelector('pre.value:not(.diff)')");
}

pub(super) fn has_draft(browser: &Browser, text: &str) {
    browser.see(&format!(
        "document.activeElement.matches('textarea') && document.activeElement.value.includes({})",
        json!(text)
    ));
}

#[test]
#[ignore = "needs a browser"]
fn typed_text_and_stored_bytes_are_kept() {
    let browser = Browser::start();
    let mut federation = Federation::start("ui-drafts", 2, 1);
    let agent = federation.agent("dc1");
    a_save_changes_only_what_was_edited(&browser, agent);
    a_colleague_takes_neither_the_text_nor_the_focus(&browser, agent);
    leaving_asks_first(&browser, agent);
    a_dialog_acts_on_what_it_showed(&browser, agent);
    large_values_and_flags_are_copied_whole(&browser, agent);
    a_rename_shows_its_progress_and_keeps_locks(&browser, agent);
    an_export_has_the_exact_flags(&browser, agent);
    an_outage_leaves_the_draft(&browser, &mut federation);
}

/// Seeded values with every kind of line end get a few keystrokes at a random place.
fn a_save_changes_only_what_was_edited(browser: &Browser, agent: &Node) {
    const PARTS: [&str; 10] = [
        "a", "a", "\r\n", "\n", "\ra", "\t", " ", "é", "😀", "\u{feff}",
    ];
    browser.go(&address(agent, "dc1/kv/"));
    for seed in 0..12 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut text = |most| -> String {
            let count = rng.random_range(0..most);
            (0..count)
                .map(|_| PARTS[rng.random_range(0..PARTS.len())])
                .collect()
        };
        let (head, tail) = (text(30), text(30));
        let flags = [LOCK_FLAGS, u64::MAX, 0, rng.random()][rng.random_range(0..4)];
        let key = format!("seeded/{seed}");
        put(
            agent,
            &format!("{key}?flags={flags}"),
            &format!("{head}x{tail}"),
        );

        browser.follow(&format!("dc1/kv/{key}/edit"));
        browser.see(&format!(
            "document.querySelector('.panel h2')?.innerText === '{key}'"
        ));
        edit(browser);
        browser.run(
            "const field = document.activeElement, at = field.value.indexOf('x') + 1; field.setSelectionRange(at, at)",
        );
        browser.keys(&format!("{BACKSPACE}ab"));
        save(browser);
        assert_eq!(value(agent, &key), format!("{head}ab{tail}"), "seed {seed}");
        assert_eq!(entry(agent, &key)["Flags"], flags, "seed {seed}");
    }
}

fn a_colleague_takes_neither_the_text_nor_the_focus(browser: &Browser, agent: &Node) {
    put(agent, "shared", "");
    browser.go(&address(agent, "dc1/kv/shared/edit"));
    edit(browser);
    browser.keys("port ");
    put(agent, "shared", "theirs");
    browser.read("Somebody else changed the value");
    browser.keys("1t2");
    has_draft(browser, "port 1t2");

    agent
        .request("DELETE", "/v1/kv/shared", "", "")
        .ok()
        .unwrap();
    browser.read("Somebody else deleted or renamed the key");
    has_draft(browser, "port 1t2");
    browser.press("Keep my version");
    // The review has the focus, and takes no key for a shortcut.
    browser.see("document.activeElement.matches('.diff')");
    browser.keys("2t");
    browser.press("Save");
    browser.see("document.querySelector('pre.value:not(.diff)')?.textContent === 'port 1t2'");
}

fn leaving_asks_first(browser: &Browser, agent: &Node) {
    const HOLDS_A_RELOAD: &str = "!dispatchEvent(new Event('beforeunload', {cancelable: true}))";
    browser.go(&address(agent, "dc1/kv/"));
    browser.follow("dc1/kv/shared/edit");
    edit(browser);
    browser.see(&format!("!{HOLDS_A_RELOAD}"));
    browser.keys("mine");
    browser.see(HOLDS_A_RELOAD);
    for leave in [
        "document.querySelector('.tree a:not([aria-current])').click()",
        "history.back()",
    ] {
        browser.answer_question(leave, false);
        browser.see("location.pathname.endsWith('/shared/edit')");
        has_draft(browser, "mine");
    }
    browser.answer_question("document.querySelector('.brand').click()", true);
    browser.see(&format!(
        "location.pathname === '/ui/' && !{HOLDS_A_RELOAD}"
    ));

    browser.follow("dc1/kv/create");
    browser.write(".panel input", "/lead/x");
    browser.read("A name cannot begin with a slash");
    browser.see("document.querySelector('.panel button.first').disabled");
    browser.answer_question("document.querySelector('.brand').click()", true);

    // Esc clears a search, in which the name that was typed comes first.
    for name in ["a-web", "web"] {
        super::register(agent, &json!({"Name": name}));
    }
    browser.follow("dc2/services");
    browser.write("[type=search]", "web");
    browser.press("Search all datacenters");
    browser.see(
        "[...document.querySelectorAll('td.main')].map(e => e.innerText).join() === 'web,a-web'",
    );
    browser.run("const list = document.querySelector('.bar select'); list.value = 'dc1'; list.dispatchEvent(new Event('change'))");
    browser.see("location.pathname + location.search === '/ui/dc1/services?filter=web' && document.querySelector('.rows')");
    browser.keys(&format!("/{ESCAPE}"));
    browser.see("location.search === ''");
}

fn a_dialog_acts_on_what_it_showed(browser: &Browser, agent: &Node) {
    put(agent, "doomed/a", "first");
    browser.go(&address(agent, "dc1/kv/doomed/a/edit"));
    browser.press("Delete");
    browser.see("document.querySelector('dialog')");
    put(agent, "doomed/a", "second");
    browser.see("document.querySelector('pre.value').textContent === 'second'");
    browser.click("document.querySelector('dialog .danger')");
    browser.read("nothing was deleted");
    assert_eq!(value(agent, "doomed/a"), "second");

    browser.press("Cancel");
    browser.press("Copy or rename");
    browser.write("dialog input", "mv/../x");
    browser.see("document.querySelector('dialog footer button').disabled");

    browser.go(&address(agent, "dc1/kv/doomed/"));
    browser.press("Delete");
    browser.write("dialog input", "doomed/");
    put(agent, "doomed/b", "new");
    browser.click("document.querySelector('dialog .danger:not(:disabled)')");
    browser.read("somebody has added doomed/b");
    assert_eq!(value(agent, "doomed/b"), "new");

    let file = agent.dir.join("import.json");
    let entries = json!([{"key": "doomed/b", "value": "ZmlsZQ==", "flags": LOCK_FLAGS}]);
    std::fs::write(&file, entries.to_string()).unwrap();
    browser.press("Cancel");
    browser.press("Import");
    browser.choose("dialog input", &file);
    browser.read("will be replaced: doomed/b");
    put(agent, "doomed/b", "newer");
    browser.press("Replace and write");
    browser.read("Somebody else has changed or deleted doomed/b");
    assert_eq!(value(agent, "doomed/b"), "newer");
    browser.press("Replace and write");
    browser.read("Imported 1 key");
    assert_eq!(entry(agent, "doomed/b")["Flags"], LOCK_FLAGS);
}

fn large_values_and_flags_are_copied_whole(browser: &Browser, agent: &Node) {
    let large = "0123456789012345678901234567890123456789012345678\n".repeat(10_000);
    put(agent, &format!("large?flags={LOCK_FLAGS}"), &large);
    browser.go(&address(agent, "dc1/kv/large/edit"));
    browser.read(&LOCK_FLAGS.to_string());
    browser.press("Copy or rename");
    browser.write("dialog input", "copy");
    browser.press("Copy");
    browser.see("document.querySelector('.panel h2')?.innerText === 'copy'");
    assert!(value(agent, "copy") == large);
    assert_eq!(entry(agent, "copy")["Flags"], LOCK_FLAGS);

    edit(browser);
    browser.run("const field = document.activeElement; field.setSelectionRange(400_000, 400_000)");
    browser.keys("x");
    browser.press("Review the change");
    browser.see(
        "(line => line && line.offsetTop < line.parentElement.scrollTop + line.parentElement.clientHeight)(document.querySelector('.diff .new'))",
    );
    browser.screenshot("review");
    browser.press("Save");
    browser.see("document.querySelector('pre.value:not(.diff)')");
}

fn a_rename_shows_its_progress_and_keeps_locks(browser: &Browser, agent: &Node) {
    let keys = (0..64)
        .map(|n| json!({"KV": {"Verb": "set", "Key": format!("old/{n}"), "Flags": LOCK_FLAGS}}));
    agent
        .put("/v1/txn", &Value::from_iter(keys).to_string())
        .ok()
        .unwrap();
    let session = agent.put("/v1/session/create", "{}").json().unwrap();
    put(
        agent,
        &format!("old/lock?acquire={}", session["ID"].as_str().unwrap()),
        "",
    );

    browser.go(&address(agent, "dc1/kv/old/lock/edit"));
    browser.press("Copy or rename");
    browser.click("document.querySelector('dialog [type=checkbox]')");
    browser.read("Its holder loses the lock");

    browser.go(&address(agent, "dc1/kv/old/"));
    browser.press("Copy or rename");
    browser.write("dialog input", "new");
    browser.click("document.querySelector('dialog [type=checkbox]')");
    browser.press("Rename");
    browser.read("a rename would end the locks on old/lock");
    assert_eq!(entry(agent, "new/0"), Value::Null);

    // The second transaction waits until the test lets it go.
    browser.click("document.querySelectorAll('dialog [type=checkbox]')[1]");
    browser.run(
        "const ask = fetch, { promise, resolve } = Promise.withResolvers(); let sent = 0; window.proceed = resolve; \
         window.fetch = async (path, how) => { if (path.startsWith('/v1/txn') && ++sent === 2) await promise; return ask(path, how); }",
    );
    browser.press("Rename");
    browser.read("64 of 65 keys were copied");
    browser.answer_question(
        "document.querySelector('dialog [aria-label=Close]').click()",
        false,
    );
    browser.press("Stop");
    browser.run("proceed()");
    browser.read("Stopped. 0 of 65 keys were deleted");
    browser.press("Rename");
    browser.read("Moved 65 keys from old/ to new/");
    assert_eq!(entry(agent, "old/0"), Value::Null);
    assert_eq!(entry(agent, "new/0")["Flags"], LOCK_FLAGS);
}

fn an_export_has_the_exact_flags(browser: &Browser, agent: &Node) {
    put(agent, &format!("flagged/lock?flags={LOCK_FLAGS}"), "");
    browser.go(&address(agent, "dc1/kv/flagged/"));
    assert_eq!(export(browser)[0]["flags"], LOCK_FLAGS);
}

/// Presses "Export", and returns the content of the file that the page offers.
pub(super) fn export(browser: &Browser) -> Value {
    browser.run(
        "const offer = URL.createObjectURL; URL.createObjectURL = (file) => offer(window.offered = file)",
    );
    browser.press("Export");
    browser.read("The file has");
    let text = browser.run("return offered.text()");
    serde_json::from_str(text.as_str().unwrap()).unwrap()
}

fn an_outage_leaves_the_draft(browser: &Browser, federation: &mut Federation) {
    put(federation.agent("dc2"), "far", "");
    browser.go(&address(federation.agent("dc1"), "dc2/kv/far/edit"));
    edit(browser);
    browser.keys("half an hour of work");
    for name in ["dc2-gateway", "dc1-agent"] {
        federation.node_mut(name).kill();
        browser.read("Your text is kept");
        has_draft(browser, "half an hour of work");
        federation.node_mut(name).start();
        browser.see("!document.body.innerText.includes('Your text is kept')");
    }
    has_draft(browser, "half an hour of work");
    wait("dc2 to answer", TEST_TIMEOUT, || {
        federation.agent("dc1").get("/v1/kv/far?dc=dc2").ok()
    });
    save(browser);
    assert_eq!(
        value(federation.agent("dc2"), "far"),
        "half an hour of work"
    );
}
