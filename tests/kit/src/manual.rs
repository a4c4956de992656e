//! The code blocks of the README and the manual that tests run.
//!
//! Such a block has `name=NAME` after the language in its opening fence. Names are unique across
//! all pages, so a block can move to any place in the manual. A block that shows a file may have
//! the file's path after its name.

use std::fs;
use std::path::Path;

/// A fenced code block with a name.
pub struct Block {
    pub name: String,
    pub path: Option<String>,
    /// The lines between the fences, without the indentation of the fences.
    pub text: String,
}

/// The text of the block with this name.
#[track_caller]
pub fn code_block(name: &str) -> String {
    find(name).text
}

/// The block with this name.
#[track_caller]
pub fn find(name: &str) -> Block {
    let mut found = all();
    found.retain(|block| block.name == name);
    assert_eq!(
        found.len(),
        1,
        "exactly one fence in README.md, SECURITY.md and docs must have name={name}"
    );
    found.remove(0)
}

/// The named blocks of all pages.
pub fn all() -> Vec<Block> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    ["docs", "docs/reference"]
        .into_iter()
        .flat_map(|directory| fs::read_dir(root.join(directory)).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "md"))
        .chain([root.join("README.md"), root.join("SECURITY.md")])
        .flat_map(|path| parse(&fs::read_to_string(path).unwrap()))
        .collect()
}

fn parse(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some((indent, info)) = line.split_once("```") else {
            continue;
        };
        let mut words = info.split(' ');
        let Some(name) = words.find_map(|word| word.strip_prefix("name=")) else {
            continue;
        };

        let text = lines
            .by_ref()
            .take_while(|line| line.trim() != "```")
            .flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"])
            .collect();
        blocks.push(Block {
            name: name.to_owned(),
            path: words.next().map(str::to_owned),
            text,
        });
    }
    blocks
}
