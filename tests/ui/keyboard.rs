//! What those without a mouse or a screen have: Tab reaches everything, and each thing says its
//! role and name.

use std::collections::HashMap;
use std::fs;

use causeway_testkit::harness::{Node, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{PAGES, TAB, address};

pub fn tab_reaches_everything(browser: &Browser, agent: &Node) {
    let all = "[...document.querySelectorAll('a[href], button:not(:disabled), input, select, textarea, summary')].filter(e => e.checkVisibility())";
    for (path, shown) in PAGES {
        browser.go(&address(agent, path));
        browser.read(shown);
        browser.run("window.reached = new Set(); addEventListener('focusin', event => reached.add(event.target))");
        // Something may be drawn meanwhile, behind what has the focus.
        wait(
            &format!("Tab to reach everything on /ui/{path}"),
            TEST_TIMEOUT,
            || {
                let count = browser
                    .run(&format!("return {all}.length"))
                    .as_u64()
                    .unwrap();
                browser.keys(&TAB.to_string().repeat(usize::try_from(count).unwrap() + 2));
                match browser.run(&format!(
                    "return {all}.filter(e => !reached.has(e)).map(e => e.outerHTML)"
                )) {
                    left if left == json!([]) => Ok(()),
                    left => Err(left.to_string()),
                }
            },
        );
    }
}

/// The outline of each page; `RECORD=1` writes it anew.
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/ui/outline.txt");

/// Names of parts whose content depends on what happened.
const VOLATILE_SECTIONS: [&str; 2] = ["Map of datacenters", "Link changes"];

/// Roles that are kept.
const ROLES: [&str; 18] = [
    "alert",
    "banner",
    "button",
    "checkbox",
    "columnheader",
    "combobox",
    "dialog",
    "group",
    "heading",
    "link",
    "main",
    "navigation",
    "search",
    "searchbox",
    "slider",
    "status",
    "table",
    "textbox",
];

pub fn names_and_roles_are_kept(browser: &Browser, agent: &Node) {
    let recorded = fs::read_to_string(FILE).unwrap_or_default();
    let record = std::env::var("RECORD").is_ok_and(|v| !v.is_empty());
    let mut all = String::new();
    for (path, shown) in PAGES {
        browser.go(&address(agent, path));
        browser.read(shown);
        let head = format!("/ui/{path}\n");
        let expected = recorded
            .split("== ")
            .find_map(|page| page.strip_prefix(&head));
        let mut last = String::new();
        // Some parts come later than others.
        let found = wait(&format!("the outline of /ui/{path}"), TEST_TIMEOUT, || {
            let before = std::mem::replace(&mut last, outline(browser));
            let settled = if record {
                last == before
            } else {
                Some(last.as_str()) == expected
            };
            if settled {
                Ok(last.clone())
            } else {
                Err(last.clone())
            }
        });
        all.push_str(&format!("== {head}{found}"));
    }
    if record {
        fs::write(FILE, all).unwrap();
    }
}

/// A line for each element with a role. What comes and goes is left out: items of lists, rows of
/// tables, datacenters on the map.
fn outline(browser: &Browser) -> String {
    let tree = browser.devtools("Accessibility.getFullAXTree", &json!({}));
    let nodes = tree["nodes"].as_array().unwrap();
    let by_id: HashMap<&str, &Value> = nodes
        .iter()
        .map(|node| (node["nodeId"].as_str().unwrap(), node))
        .collect();
    let mut lines = String::new();
    add(&nodes[0], 0, &by_id, &mut lines);
    lines
}

fn add(node: &Value, depth: usize, by_id: &HashMap<&str, &Value>, lines: &mut String) {
    let text = |property: &str| node[property]["value"].as_str().unwrap_or_default();
    let ids = node["childIds"].as_array().into_iter().flatten();
    let children: Vec<&Value> = ids
        .filter_map(|id| by_id.get(id.as_str()?).copied())
        .collect();
    let role = text("role");
    let name = text("name");
    let is_head = children
        .iter()
        .any(|child| child["role"]["value"] == "columnheader");
    if role == "list" || (role == "row" && !is_head) || VOLATILE_SECTIONS.contains(&name) {
        return;
    }
    let shown = node["ignored"] != true && ROLES.contains(&role);

    if shown {
        // Numbers differ each time.
        let mut words = String::new();
        for c in name.chars() {
            match c {
                '0'..='9' | '.' if words.ends_with('#') => {}
                '0'..='9' => words.push('#'),
                _ => words.push(c),
            }
        }
        lines.push_str(format!("{}{role} {words}", "  ".repeat(depth)).trim_end());
        lines.push('\n');
    }

    for child in children {
        add(child, depth + usize::from(shown), by_id, lines);
    }
}
