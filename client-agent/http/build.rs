//! Lists the files of the web interface, and copies its own modules without their comments, which
//! are a fifth of what a browser would load.
#![allow(
    clippy::disallowed_methods,
    reason = "a build script reads and writes files"
)]

use std::error::Error;
use std::path::Path;
use std::{env, fs};

/// Comments have two forms in these modules: `/** … */`, and a line that begins with `//`. No string
/// there contains either.
fn without_comments(source: &str) -> String {
    let mut code = String::new();
    let mut rest = source;
    while let Some((before, comment)) = rest.split_once("/**") {
        code += before;
        rest = comment.split_once("*/").map_or("", |(_, after)| after);
    }
    code += rest;

    let mut kept = String::new();
    for line in code.lines() {
        let text = line.trim();
        if !text.is_empty() && !text.starts_with("//") {
            kept += line;
            kept.push('\n');
        }
    }
    kept
}

/// The paths of the served files below `root`. The page itself has placeholders, and is served apart.
fn served(root: &Path, directory: &str, found: &mut Vec<String>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let name = format!("{directory}{}", entry.file_name().display());
        if name == "tests" {
            continue;
        }
        if entry.path().is_dir() {
            served(root, &format!("{name}/"), found)?;
        } else if name.contains("LICENSE")
            || [".js", ".css", ".svg"]
                .iter()
                .any(|end| name.ends_with(end))
        {
            found.push(name);
        }
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=../ui");
    let root = Path::new("../ui");
    let out = env::var("OUT_DIR")?;
    let mut names = Vec::new();
    served(root, "", &mut names)?;
    names.sort();

    let mut rows = String::new();
    for name in names {
        let mut text = fs::read_to_string(root.join(&name))?;
        if name.ends_with(".js") && !name.starts_with("vendor/") {
            text = without_comments(&text);
        }
        rows += &format!("({name:?}, {text:?}.as_bytes()),\n");
    }
    fs::write(Path::new(&out).join("ui.rs"), format!("&[{rows}]"))?;
    Ok(())
}
