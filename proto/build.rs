//! Compiles the schemas with protox, so that no protoc is needed.
#![allow(
    clippy::disallowed_methods,
    reason = "a build script reads and writes files"
)]

use std::path::{Path, PathBuf};

/// Messages that are also documents of the HTTP API, so that a new field appears there too.
const DOCUMENTS: [&str; 12] = [
    "acl.v1.Link",
    "acl.v1.NodeIdentity",
    "acl.v1.ServiceIdentity",
    "catalog.v1.Locality",
    "catalog.v1.ServiceAddress",
    "catalog.v1.ServicePort",
    "catalog.v1.Weights",
    "federation.v1.Candidate",
    "federation.v1.Gateway",
    "federation.v1.LinkTraffic",
    "journal.v1.Author",
    "status.v1.PendingChange",
];
const DOCUMENT: &str = r#"#[derive(serde::Serialize, serde::Deserialize)] #[serde(rename_all = "PascalCase", default)]"#;
/// Their fields that need attributes of serde.
const JSON_FIELDS: [(&str, &str); 5] = [
    ("acl.v1.Link.id", r#"rename = "ID""#),
    (
        "acl.v1.ServiceIdentity.datacenters",
        r#"skip_serializing_if = "Vec::is_empty", deserialize_with = "crate::nullable""#,
    ),
    (
        "federation.v1.Gateway.addresses",
        r#"deserialize_with = "crate::nullable""#,
    ),
    ("journal.v1.Author.accessor_id", r#"rename = "AccessorID""#),
    (
        "journal.v1.Author.is_internal",
        r#"rename = "Internal", skip_serializing_if = "std::ops::Not::not""#,
    ),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("schema");
    println!("cargo:rerun-if-changed=schema");
    let mut files = Vec::new();
    collect(root, &mut files)?;
    files.sort();
    let set = protox::compile(&files, [root])?;
    // These hold secrets, so `lib.rs` implements Debug for them by hand.
    let secret = [
        ".causeway.signing.v1.Authority",
        ".causeway.acl.v1.BootstrapRequest",
        ".causeway.acl.v1.CreateTokenReply",
        ".causeway.acl.v1.JoinReply",
        ".causeway.acl.v1.JoinRequest",
        ".causeway.acl.v1.LoginRequest",
        ".causeway.moving.v1.Source",
    ];
    // Boxed, since most records have none, and that of a check is as large as the rest of it.
    let rare = [
        ".causeway.catalog.v1.Check.definition",
        ".causeway.catalog.v1.Node.locality",
        ".causeway.catalog.v1.Service.locality",
        ".causeway.journal.v1.Change.author",
    ];
    // Log entries are forwarded and stored without a copy.
    let entry = ".causeway.raft.v1.Entry.command";
    let types = tonic_prost_build::configure().btree_map(".").bytes(entry);
    let mut types = rare
        .into_iter()
        .fold(types, tonic_prost_build::Builder::boxed);
    for message in DOCUMENTS {
        types = types.message_attribute(format!(".causeway.{message}"), DOCUMENT);
    }
    for (field, options) in JSON_FIELDS {
        types = types.field_attribute(format!(".causeway.{field}"), format!("#[serde({options})]"));
    }
    types.skip_debug(secret).compile_fds(set)?;
    for entry in std::fs::read_dir(std::env::var("OUT_DIR")?)? {
        let path = entry?.path();
        let text = std::fs::read_to_string(&path)?;
        std::fs::write(
            &path,
            unary(&text)
                .ok_or_else(|| format!("{}: unary calls look otherwise", path.display()))?,
        )?;
    }
    Ok(())
}

/// Makes generated clients and services use `src/call/unary.rs` for unary calls. `None`: the
/// generated code does not look as expected.
fn unary(text: &str) -> Option<String> {
    const CODEC: &str = "tonic_prost::ProstCodec::default()";
    let calls = text.matches("self.inner.unary(").count();
    let client_call = "self.inner.unary(req, path, codec)";
    let server_call = "grpc.unary(method, req)";
    if [client_call, server_call]
        .iter()
        .any(|pattern| text.matches(pattern).count() != calls)
    {
        return None;
    }
    let text = text.replace(
        client_call,
        "crate::call::unary::client_call(&mut self.inner, req, path, codec)",
    );
    let (mut out, mut rest) = (String::new(), text.as_str());
    while let Some((before, after)) = rest.split_once(server_call) {
        // The codec of a call is the last one before it.
        let (before, between) = before.rsplit_once(CODEC)?;
        out += before;
        out += "crate::call::unary::AnyMessage";
        out += between;
        out += "grpc.unary(crate::call::unary::method(method), req)";
        rest = after;
    }
    Some(out + rest)
}

fn collect(dir: &Path, into: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, into)?;
        } else if path.extension().is_some_and(|e| e == "proto") {
            into.push(path);
        }
    }
    Ok(())
}
