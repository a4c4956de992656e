//! Settings of the web interface.

use std::path::PathBuf;

use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_config::version;
use causeway_http::web_ui::Settings;

/// Reads the settings; `None`: the web interface is off.
pub(crate) fn settings(plan: &Plan) -> Result<Option<Settings>, ConfigError> {
    let s = &plan.settings;
    let enabled = s
        .optional_bool(&t::UI_ENABLED)
        .or(s.optional_bool(&t::LEGACY_UI))
        .unwrap_or(s.bool(&t::UI_ENABLED));

    let path = if s.is_set(&t::UI_CONTENT_PATH) {
        &t::UI_CONTENT_PATH
    } else {
        &t::LEGACY_UI_CONTENT_PATH
    };
    let content_path = s
        .optional_string(path)
        .unwrap_or_else(|| s.string(&t::UI_CONTENT_PATH));
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '/');
    let first = content_path
        .trim_start_matches('/')
        .split('/')
        .next()
        .unwrap_or_default();
    if !content_path.chars().all(allowed) || content_path.contains("//") || first == "v1" {
        let text = format!(
            "is {content_path:?}; it may have letters, digits, -, _ and / only, and not begin with /v1/"
        );
        return Err(s.error(path, text));
    }

    let mut dashboards = s.map(&t::UI_DASHBOARDS);
    let dashboard = dashboards.remove("service").unwrap_or_default();
    if let Some(other) = dashboards.keys().next() {
        return Err(s.error(
            &t::UI_DASHBOARDS,
            format!("has {other:?}; only \"service\" is known"),
        ));
    }

    let links = s.map(&t::UI_LINKS);
    let urls = links.values().map(|url| (&t::UI_LINKS, url));
    for (option, url) in
        urls.chain((!dashboard.is_empty()).then_some((&t::UI_DASHBOARDS, &dashboard)))
    {
        // Browsers execute addresses that begin with `javascript:`.
        if !["https://", "http://", "/"]
            .iter()
            .any(|start| url.starts_with(start))
        {
            return Err(s.error(
                option,
                format!("is {url:?}; it must begin with https://, http:// or /"),
            ));
        }
    }

    Ok(enabled.then(|| Settings {
        content_path,
        dir: s
            .optional_string(s.first_set([&t::UI_DIR, &t::LEGACY_UI_DIR]))
            .map(PathBuf::from),
        dashboard,
        links,
        datacenter: plan.datacenter.clone(),
        node: plan.node_name.clone(),
        domain: plan.domain.clone(),
        version: version::CAUSEWAY.to_owned(),
        acls: s.bool(&t::ACL_ENABLED),
        denies: s.bool(&t::ACL_ENABLED) && s.string_or_default(&t::ACL_DEFAULT_POLICY) == "deny",
    }))
}
