//! The web interface: files embedded in the executable, or those of a directory (`ui_config.dir`).
//!
//! The page is served at any URL below `content_path`, which its script interprets. The files are
//! in a directory named by a digest of all of them, so that browsers cache them forever and never
//! mix two versions.

pub(super) mod directory;
mod files;

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use ring::digest::{Context as Digest, SHA256};
use serde_json::json;
use tokio::sync::OnceCell;

use crate::message::failure::Failure;
use crate::message::params;
use crate::message::reply::{Reply, gzip};

/// Content security policy: the page may use only its own files and the API.
/// `require-trusted-types-for` blocks HTML made from strings.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src \
                      'self'; img-src 'self'; worker-src 'self'; base-uri 'none'; form-action \
                      'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types worker";
const IMMUTABLE: HeaderValue = HeaderValue::from_static("public, max-age=31536000, immutable");
const REVALIDATE: HeaderValue = HeaderValue::from_static("no-cache");
const METHODS: &str = "OPTIONS,GET,HEAD";

/// Settings of the web interface.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// URL path of the interface (`ui_config.content_path`).
    pub content_path: String,
    /// Serves the files of this directory instead (`ui_config.dir`), such as those of Consul's web
    /// interface.
    pub dir: Option<PathBuf>,
    /// URL template of a service's dashboard, with `{{Service.Name}}` and `{{Datacenter}}`; empty:
    /// none.
    pub dashboard: String,
    /// URLs of other pages by name (`ui_config.links`).
    pub links: BTreeMap<String, String>,
    /// Datacenter of this agent.
    pub datacenter: String,
    /// Node of this agent.
    pub node: String,
    /// DNS domain.
    pub domain: String,
    /// Version of this program.
    pub version: String,
    /// Whether access control is on.
    pub acls: bool,
    /// Whether access control denies what no rule allows (`acl.default_policy`).
    pub denies: bool,
}

/// The web interface as it is served.
#[derive(Debug)]
pub struct WebUi {
    /// URL path of the interface, with a slash at both ends.
    root: String,
    /// Settings for the page, escaped as the value of an attribute.
    config: String,
    /// Whether access control is on.
    acls: bool,
    source: Source,
}

#[derive(Debug)]
enum Source {
    BuiltIn {
        page: File,
        /// `~`, a digest and a slash.
        directory_name: String,
        files: Vec<(&'static str, File)>,
    },
    Directory(PathBuf),
}

/// A file with its headers.
#[derive(Debug)]
struct File {
    body: Bytes,
    kind: &'static str,
    tag: HeaderValue,
    /// The compressed body, created by the first request for the file.
    compressed: Arc<OnceCell<Bytes>>,
}

impl File {
    fn new(name: &str, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        let tag = HeaderValue::from_str(&format!("\"{}\"", digest(&[&body])))
            .unwrap_or(HeaderValue::from_static(""));
        Self {
            body,
            kind: kind(name),
            tag,
            compressed: Arc::default(),
        }
    }

    /// Compresses the body with the best ratio, once for the life of the agent.
    async fn compress(&self) {
        if let Err(error) = self
            .compressed
            .get_or_try_init(async || gzip(&self.body, Compression::best()))
            .await
        {
            tracing::warn!(%error, "cannot compress a file of the web interface: sent as it is");
        }
    }

    fn reply(&self, request_headers: &HeaderMap, keep: HeaderValue) -> Reply {
        let known = request_headers
            .get_all(header::IF_NONE_MATCH)
            .iter()
            .filter_map(|tags| tags.to_str().ok());
        // Proxies that compress responses mark the tag as weak.
        let known = known
            .flat_map(|tags| tags.split(','))
            .any(|tag| tag.trim().trim_start_matches("W/") == self.tag);
        let mut reply = Reply::empty();
        if known {
            reply.status = StatusCode::NOT_MODIFIED;
        } else {
            reply.body = self.body.clone();
            reply.compressed = Some(self.compressed.clone());
            reply
                .headers
                .insert(header::CONTENT_TYPE, HeaderValue::from_static(self.kind));
        }
        reply.headers.insert(header::ETAG, self.tag.clone());
        reply.headers.insert(header::CACHE_CONTROL, keep);
        reply
    }
}

/// The first 16 hexadecimal digits of a digest.
fn digest(parts: &[&[u8]]) -> String {
    let mut digest = Digest::new(&SHA256);
    for part in parts {
        digest.update(&part.len().to_be_bytes());
        digest.update(part);
    }
    digest
        .finish()
        .as_ref()
        .iter()
        .take(8)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Content type by file extension.
fn kind(name: &str) -> &'static str {
    match name.rsplit_once('.').map(|(_, end)| end) {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("json" | "map") => "application/json",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("ico") => "image/x-icon",
        Some("woff2") => "font/woff2",
        _ => "text/plain; charset=utf-8",
    }
}

/// A request for the interface.
#[derive(Debug, PartialEq, Eq)]
enum PageRequest<'a> {
    /// Redirects to this path.
    Moved(&'a str),
    /// The path below the root.
    Below(&'a str),
}

impl WebUi {
    /// Creates the interface from its settings.
    pub fn new(settings: &Settings) -> Self {
        let root = match settings.content_path.trim_matches('/') {
            "" => "/".to_owned(),
            path => format!("/{path}/"),
        };
        let config = json!({
            "root": root,
            "datacenter": settings.datacenter,
            "node": settings.node,
            "domain": settings.domain.trim_matches('.'),
            "version": settings.version,
            "acls": settings.acls,
            "denies": settings.denies,
            "dashboard": settings.dashboard,
            "links": settings.links,
        });
        let config = attribute(&config.to_string());
        let source = match &settings.dir {
            Some(dir) => Source::Directory(dir.clone()),
            None => built_in(&root, &config),
        };
        Self {
            root,
            config,
            acls: settings.acls,
            source,
        }
    }

    /// Answers a request; `None`: it is not for the web interface.
    pub(super) async fn answer(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Result<Reply, Failure>> {
        let rest = match self.find(path, headers)? {
            _ if !matches!(*method, Method::GET | Method::HEAD) => {
                let failure = Failure::new(
                    StatusCode::METHOD_NOT_ALLOWED,
                    format!("method {method} not allowed"),
                );
                return Some(Err(Failure {
                    allow: Some(METHODS.to_owned()),
                    ..failure
                }));
            }
            PageRequest::Moved(to) => {
                let reply = Reply::empty()
                    .status(StatusCode::FOUND)
                    .header(header::LOCATION, to);
                return Some(Ok(reply.header(header::CACHE_CONTROL, "no-store")));
            }
            PageRequest::Below(rest) => rest,
        };

        Some(match &self.source {
            Source::BuiltIn {
                page,
                directory_name,
                files,
            } => {
                let reply = if is_file(rest) {
                    let name = rest.strip_prefix(directory_name.as_str());
                    let found =
                        name.and_then(|name| files.iter().find(|(known, _)| *known == name));
                    if let Some((_, file)) = found {
                        file.compress().await;
                    }
                    found.map(|(_, file)| file.reply(headers, IMMUTABLE))
                } else {
                    Some(page.reply(headers, REVALIDATE))
                };
                let gone = "no such file of this version: load the page again\n";
                reply
                    .map(with_security_headers)
                    .ok_or_else(|| Failure::not_found(gone))
            }
            Source::Directory(dir) => directory::read(dir, rest, |page| self.fill_in(page))
                .await
                .map(|file| file.reply(headers, REVALIDATE)),
        })
    }

    /// Fills in the page of a directory, which is a template. Consul's page takes its path and
    /// features, Causeway's own (during development) the settings.
    fn fill_in(&self, page: &str) -> String {
        let mut page = page.replace("{{.ContentPath}}", &self.root);
        for (name, on) in [
            ("ACLsEnabled", self.acls),
            ("NamespacesEnabled", false),
            ("SSOEnabled", false),
        ] {
            let placeholder =
                format!("{{{{ if .{name} }}}}{{{{.{name}}}}}{{{{ else }}}}false{{{{ end }}}}");
            page = page.replace(&placeholder, if on { "true" } else { "false" });
        }
        page.replace("{{files}}", &self.root)
            .replace("{{config}}", &self.config)
    }

    /// At `/`, browsers, which accept HTML, are redirected to the page. Other clients get the API's
    /// response.
    fn find<'a>(&'a self, path: &'a str, headers: &HeaderMap) -> Option<PageRequest<'a>> {
        if path.starts_with("/v1/") {
            return None;
        }
        if path == "/" {
            let takes = headers
                .get(header::ACCEPT)
                .and_then(|types| types.to_str().ok())
                .unwrap_or_default();
            let request = if self.root == "/" {
                PageRequest::Below("")
            } else {
                PageRequest::Moved(&self.root)
            };
            return takes.contains("text/html").then_some(request);
        }
        match path.strip_prefix(self.root.as_str()) {
            None if self.root.strip_suffix('/') == Some(path) => {
                Some(PageRequest::Moved(&self.root))
            }
            rest => rest.map(PageRequest::Below),
        }
    }
}

/// Whether the path is in a directory of files: `~` and 16 digits. Other paths with `~` are pages.
fn is_file(rest: &str) -> bool {
    let directory_name = rest
        .split('/')
        .next()
        .and_then(|directory_name| directory_name.strip_prefix('~'));
    directory_name.is_some_and(|digits| {
        digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Adds security headers.
fn with_security_headers(mut reply: Reply) -> Reply {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            "same-origin",
        ),
    ] {
        reply.headers.insert(name, HeaderValue::from_static(value));
    }
    reply
}

fn built_in(root: &str, config: &str) -> Source {
    let bodies: Vec<&[u8]> = files::FILES
        .iter()
        .flat_map(|(name, body)| [name.as_bytes(), body])
        .collect();
    let directory_name = format!("~{}/", digest(&bodies));
    let page = files::PAGE
        .replace("{{files}}", &format!("{root}{directory_name}"))
        .replace("{{config}}", config);
    Source::BuiltIn {
        page: File::new("index.html", page),
        directory_name,
        files: files::FILES
            .iter()
            .map(|(name, body)| (*name, File::new(name, Bytes::from_static(body))))
            .collect(),
    }
}

/// Escapes a text for the value of an attribute.
fn attribute(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('"', "&quot;")
        .replace('<', "&lt;")
}

/// The path of a file in a directory; `None`: the name is empty or leads out of the directory.
fn below(dir: &Path, url_path: &str) -> Option<PathBuf> {
    let name = params::unescape(url_path, false)?;
    let path = Path::new(&name);
    let inside = !name.is_empty()
        && !name.contains('\0')
        && path
            .components()
            .all(|part| matches!(part, Component::Normal(_)));
    inside.then(|| dir.join(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ui(content_path: &str) -> WebUi {
        let dashboard = "https://g.example/?a=\"<&s={{Service.Name}}".to_owned();
        let links = BTreeMap::from([("Lab".to_owned(), "https://lab.example/ui/".to_owned())]);
        WebUi::new(&Settings {
            content_path: content_path.to_owned(),
            dashboard,
            links,
            ..Settings::default()
        })
    }

    async fn get(
        ui: &WebUi,
        path: &str,
        headers: &[(HeaderName, &str)],
    ) -> Option<Result<Reply, Failure>> {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.clone(), value.parse().unwrap()))
            .collect();
        ui.answer(&Method::GET, path, &headers).await
    }

    #[tokio::test]
    async fn the_page_names_files_that_are_there_for_ever() {
        let ui = ui("/ui/");
        let page = get(&ui, "/ui/dc1/services", &[]).await.unwrap().unwrap();
        assert_eq!(page.headers[header::CACHE_CONTROL], "no-cache");
        assert_eq!(page.headers[header::CONTENT_SECURITY_POLICY], POLICY);
        let text = std::str::from_utf8(&page.body).unwrap();
        assert!(
            !text.contains("{{files}}")
                && text.contains("&quot;https://g.example/?a=\\&quot;&lt;&amp;s="),
            "{text}"
        );
        assert!(
            text.contains("{&quot;Lab&quot;:&quot;https://lab.example/ui/&quot;}"),
            "{text}"
        );
        let mut seen = 0;
        for address in text.split(['"']).filter(|part| part.starts_with("/ui/~")) {
            let file = get(&ui, address, &[])
                .await
                .unwrap()
                .unwrap_or_else(|_| panic!("no {address}"));
            assert_eq!(file.headers[header::CACHE_CONTROL], IMMUTABLE);
            seen += 1;
        }
        assert_eq!(seen, 4, "icon, style sheet, theme and the first module");
        let gone = get(&ui, "/ui/~0123456789abcdef/main.js", &[])
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(gone.code, StatusCode::NOT_FOUND);
        let pages = get(&ui, "/ui/~datacenters/dc1", &[])
            .await
            .unwrap()
            .unwrap();
        assert_eq!(pages.body, page.body);
    }

    #[tokio::test]
    async fn who_has_the_page_is_told_so() {
        let ui = ui("/ui/");
        let page = get(&ui, "/ui/", &[]).await.unwrap().unwrap();
        let tag = page.headers[header::ETAG].to_str().unwrap();
        for known in [tag.to_owned(), format!("\"x\", W/{tag}")] {
            let same = get(&ui, "/ui/", &[(header::IF_NONE_MATCH, &known)])
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                (same.status, same.body.len()),
                (StatusCode::NOT_MODIFIED, 0),
                "{known}"
            );
        }
        let other = get(&ui, "/ui/", &[(header::IF_NONE_MATCH, "\"x\"")])
            .await
            .unwrap()
            .unwrap();
        assert_eq!(other.status, StatusCode::OK);
    }

    #[tokio::test]
    async fn browsers_are_led_to_the_page_and_programs_to_the_api() {
        let html = [(header::ACCEPT, "text/html,*/*;q=0.8")];
        for (path, at, headers, expected) in [
            ("/ui/", "/", &html[..], Some(Some("/ui/"))),
            ("/ui/", "/", &[], None),
            ("/ui/", "/ui", &[], Some(Some("/ui/"))),
            ("/ui/", "/v1/kv/a", &html, None),
            ("/ui/", "/uix", &html, None),
            ("a/b", "/a/b", &[], Some(Some("/a/b/"))),
            ("a/b", "/a/b/dc1/kv", &[], Some(None)),
            ("/", "/", &html, Some(None)),
            ("/", "/", &[], None),
            ("/", "/dc1/kv", &[], Some(None)),
            ("/", "/v1/kv/a", &html, None),
        ] {
            let reply = get(&ui(path), at, headers).await.map(Result::unwrap);
            let found = reply.map(|r| {
                r.headers
                    .get(header::LOCATION)
                    .map(|to| to.to_str().unwrap().to_owned())
            });
            assert_eq!(
                found,
                expected.map(|to| to.map(str::to_owned)),
                "{at} below {path}"
            );
        }
        let refused = ui("/ui/")
            .answer(&Method::PUT, "/ui/", &HeaderMap::new())
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(
            (refused.code.as_u16(), refused.allow.as_deref()),
            (405, Some(METHODS))
        );
    }

    #[test]
    fn a_directory_gives_what_is_below_it() {
        let dir = Path::new("/srv/ui");
        for (url_path, found) in [
            ("a/b%20c.js", Some("/srv/ui/a/b c.js")),
            ("", None),
            ("../etc/passwd", None),
            ("a/%2e%2e/%2e%2e/x", None),
            ("%2Fetc/passwd", None),
            ("a%00", None),
        ] {
            assert_eq!(below(dir, url_path), found.map(PathBuf::from), "{url_path}");
        }
    }

    #[test]
    fn the_page_of_consul_is_filled_in() {
        let acls = "{{ if .ACLsEnabled }}{{.ACLsEnabled}}{{ else }}false{{ end }}";
        let sso = "{{ if .SSOEnabled }}{{.SSOEnabled}}{{ else }}false{{ end }}";
        let ui = WebUi::new(&Settings {
            content_path: "x".into(),
            acls: true,
            ..Settings::default()
        });
        assert_eq!(
            ui.fill_in(&format!("src='{{{{.ContentPath}}}}a.js' {acls} {sso}")),
            "src='/x/a.js' true false"
        );
    }
}
