//! Access control: its configuration, and the tokens that this agent uses.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::acl as agent;
use causeway_agent::sync::AntiEntropy;
use causeway_agent::views::Views;
use causeway_config::options::{ConfigError, Settings, table as t};
use causeway_config::plan::Plan;
use causeway_http::call::backend::{Action, TokenBackend};
use causeway_proto::access::{DefaultPolicy, TokenKind, Tokens};
use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::TOKEN;
use causeway_server::access::acl as server;
use causeway_util::{files, shell};

/// File with tokens that were set over HTTP; Consul's name.
pub(super) const TOKENS_FILE: &str = "acl-tokens.json";
/// File that permits another bootstrap; Consul's name.
const BOOTSTRAP_RESET_FILE: &str = "acl-bootstrap-reset";

/// Tokens to apply to the agent.
pub(super) struct AgentTokens {
    files: BTreeMap<TokenKind, String>,
    /// Persisted tokens, which were set over HTTP and take precedence over `files`.
    persisted: BTreeMap<TokenKind, String>,
    /// Secret of the initial management token, which servers create.
    initial_management: Option<String>,
    initial_tokens: Arc<Vec<server::InitialToken>>,
}

impl AgentTokens {
    /// Reads the configuration, and persisted tokens from `file`.
    fn of(plan: &Plan, file: Option<&Path>) -> Result<Self, ConfigError> {
        let s = &plan.settings;
        let sources = [
            (TokenKind::Default, &t::ACL_TOKENS_DEFAULT),
            (TokenKind::Agent, &t::ACL_TOKENS_AGENT),
            (TokenKind::Recovery, &t::ACL_TOKENS_AGENT_MASTER),
            (TokenKind::Recovery, &t::ACL_TOKENS_AGENT_RECOVERY),
            (TokenKind::Replication, &t::ACL_TOKENS_REPLICATION),
            (TokenKind::Dns, &t::ACL_TOKENS_DNS),
            (
                TokenKind::ConfigFiles,
                &t::ACL_TOKENS_CONFIG_FILE_SERVICE_REGISTRATION,
            ),
        ];

        let mut files = BTreeMap::new();
        for (kind, def) in sources {
            let Some(secret) = s.optional_string(def) else {
                continue;
            };
            if secret.bytes().any(|b| !(0x21..0x7f).contains(&b)) {
                return Err(s.error(def, "holds characters that a token cannot have"));
            }
            files.insert(kind, secret);
        }

        let persisted = file.map_or_else(|| Ok(Vec::new()), load_tokens);
        let persisted: BTreeMap<_, _> = persisted
            .map_err(|e| s.error(&t::ACL_ENABLE_TOKEN_PERSISTENCE, e))?
            .into_iter()
            .collect();
        for kind in persisted.keys().filter(|kind| files.contains_key(kind)) {
            tracing::warn!(
                name = kind.names()[0],
                "token present in both the configuration and persisted token store, using the persisted token"
            );
        }

        let initial_management = [&t::ACL_TOKENS_INITIAL_MANAGEMENT, &t::ACL_TOKENS_MASTER];
        let initial_management = initial_management
            .into_iter()
            .find_map(|def| s.optional_string(def));
        Ok(Self {
            files,
            persisted,
            initial_management,
            initial_tokens: Arc::new(plan.initial_tokens.clone()),
        })
    }

    /// Applies all tokens, and returns those that changed.
    fn set(&self, tokens: &Tokens) -> Vec<TokenKind> {
        let set = |kind: &TokenKind| match self.persisted.get(kind) {
            Some(secret) => tokens.set_from_http(*kind, secret),
            None => tokens.set(*kind, self.files.get(kind).map_or("", String::as_str)),
        };
        TokenKind::ALL.into_iter().filter(set).collect()
    }
}

/// The default policy, and the policy while no server is reachable.
fn policies(s: &Settings) -> Result<(DefaultPolicy, agent::DownPolicy), ConfigError> {
    let default = match s.string_or_default(&t::ACL_DEFAULT_POLICY).as_str() {
        "allow" => DefaultPolicy::Allow,
        "deny" => DefaultPolicy::Deny,
        other => {
            return Err(s.error(
                &t::ACL_DEFAULT_POLICY,
                format!("is {other:?}; it must be allow or deny"),
            ));
        }
    };
    let down = match s.string_or_default(&t::ACL_DOWN_POLICY).as_str() {
        // With each of these unknown tokens are refused.
        "allow" | "extend-cache" | "async-cache" => agent::DownPolicy::Extend,
        "deny" => agent::DownPolicy::Deny,
        other => {
            let text = format!("is {other:?}; it must be extend-cache, async-cache, deny or allow");
            return Err(s.error(&t::ACL_DOWN_POLICY, text));
        }
    };
    Ok((default, down))
}

/// Validates the configuration of access control. Ignores persisted tokens.
pub(super) fn check(plan: &Plan) -> Result<(), ConfigError> {
    policies(&plan.settings)?;
    AgentTokens::of(plan, None).map(|_| ())
}

/// Warns of services and checks in files that only the anonymous token would register. The agent's
/// token is no substitute: on a server, it is shared with the gateways and may write no service.
pub(super) fn definitions_without_token(plan: &Plan) -> Vec<String> {
    let s = &plan.settings;
    let denies = s.bool(&t::ACL_ENABLED) && s.string(&t::ACL_DEFAULT_POLICY) == "deny";
    let has_fallback = [
        &t::ACL_TOKENS_CONFIG_FILE_SERVICE_REGISTRATION,
        &t::ACL_TOKENS_DEFAULT,
    ]
    .iter()
    .any(|def| s.optional_string(def).is_some());
    // A persisted token is in the data directory, which `validate` may not read.
    if !denies || has_fallback || s.bool(&t::ACL_ENABLE_TOKEN_PERSISTENCE) {
        return Vec::new();
    }

    let warning = |what: String, identity: String| {
        format!(
            "{what} has no token, so the catalog refuses it unless the anonymous token may write \
             it. Run `causeway acl token create -local {identity}`, and put the SecretID into \
             \"token\" in the definition, or into \"acl.tokens.config_file_service_registration\""
        )
    };
    let mut warnings = Vec::new();
    for service in &plan.definitions.services {
        if service.token.get().is_none() {
            let name = &service.name;
            warnings.push(warning(
                format!("the service {name:?}"),
                format!("-service-identity {}", shell::word(name)),
            ));
        }
    }
    for check in &plan.definitions.checks {
        if check.token.get().is_none() && check.service_id.is_empty() {
            let identity = format!("{}:{}", plan.node_name, plan.datacenter);
            warnings.push(warning(
                format!("the check {:?}", check.name),
                format!("-node-identity {}", shell::word(&identity)),
            ));
        }
    }
    warnings
}

/// Configuration of access control.
#[derive(Clone)]
pub(super) struct Acl {
    enabled: bool,
    default: DefaultPolicy,
    down: agent::DownPolicy,
    /// The agent's tokens.
    pub(super) tokens: Tokens,
    initial_management: server::InitialManagement,
    initial_tokens: server::InitialTokens,
    /// File for tokens set over HTTP; `None`: they are not persisted.
    file: Option<PathBuf>,
}

impl Acl {
    /// Reads the configuration, and persisted tokens.
    pub(super) fn of(plan: &Plan) -> Result<Self, ConfigError> {
        let s = &plan.settings;
        let (default, down) = policies(s)?;
        let tokens = Tokens::default();
        let file = match &plan.data_dir {
            Some(dir) if s.bool(&t::ACL_ENABLE_TOKEN_PERSISTENCE) => Some(dir.join(TOKENS_FILE)),
            _ => None,
        };
        let staged = AgentTokens::of(plan, file.as_deref())?;
        staged.set(&tokens);
        let initial_management = server::InitialManagement::default();
        initial_management.set(staged.initial_management);
        Ok(Self {
            enabled: s.bool(&t::ACL_ENABLED),
            default,
            down,
            tokens,
            initial_management,
            initial_tokens: Arc::new(staged.initial_tokens.into()),
            file,
        })
    }

    /// Settings that a gateway passes to joining datacenters.
    pub(super) fn access(&self, plan: &Plan) -> Option<causeway_gateway::Access> {
        if !self.enabled {
            return None;
        }
        Some(causeway_gateway::Access {
            primary: plan
                .primary_datacenter
                .clone()
                .unwrap_or_else(|| plan.datacenter.clone()),
            default_policy: plan.settings.string_or_default(&t::ACL_DEFAULT_POLICY),
        })
    }

    /// Tokens of a reloaded plan. Changes nothing.
    pub(super) fn stage(&self, plan: &Plan) -> Result<AgentTokens, ConfigError> {
        AgentTokens::of(plan, self.file.as_deref())
    }

    /// Applies the tokens of a reload. As in Consul, this drops tokens that were set over HTTP
    /// without being persisted.
    pub(super) fn commit(&self, staged: &AgentTokens, views: &Views, sync: &AntiEntropy) {
        self.initial_management
            .set(staged.initial_management.clone());
        self.initial_tokens
            .store(Arc::clone(&staged.initial_tokens));
        let changed = staged.set(&self.tokens);
        // Views continue if their token is the same.
        if changed.contains(&TokenKind::Default) || changed.contains(&TokenKind::Dns) {
            views.set_token(self.tokens.dns().map(|token| token.to_string()));
        }
        if !changed.is_empty() {
            let names: Vec<_> = changed.iter().map(|kind| kind.names()[0]).collect();
            tracing::info!(tokens = names.join(", "), "agent tokens changed");
            sync.compare_now();
        }
    }

    /// Settings of a server.
    pub(super) fn server(&self, plan: &Plan) -> Option<server::Settings> {
        if !self.enabled {
            return None;
        }
        let s = &plan.settings;
        Some(server::Settings {
            default: self.default,
            down: match self.down {
                agent::DownPolicy::Extend => server::DownPolicy::Extend,
                agent::DownPolicy::Deny => server::DownPolicy::Deny,
            },
            ttl: s.duration(&t::ACL_TOKEN_TTL),
            key_list: s.bool(&t::ACL_ENABLE_KEY_LIST_POLICY),
            initial_management: self.initial_management.clone(),
            initial_tokens: Arc::clone(&self.initial_tokens),
            standbys: s.list(&t::ACL_STANDBY_DATACENTERS),
            reset_file: plan
                .data_dir
                .as_ref()
                .map(|dir| dir.join(BOOTSTRAP_RESET_FILE)),
            tokens: self.tokens.clone(),
            proxy: Default::default(),
        })
    }

    /// Token resolution of the agent; `channel` leads to the servers.
    pub(super) fn agent(&self, plan: &Plan, channel: Channel) -> Option<agent::Acls> {
        if !self.enabled {
            return None;
        }
        let settings = agent::Settings {
            datacenter: plan.datacenter.clone(),
            node: plan.node_name.clone(),
            down: self.down,
            // A server has the tokens in its own process, so its agent needs no cache.
            ttl: if plan.server {
                Duration::ZERO
            } else {
                plan.settings.duration(&t::ACL_TOKEN_TTL)
            },
            tokens: self.tokens.clone(),
        };
        Some(agent::Acls::new(channel, settings))
    }

    /// Adds one of the agent's tokens to calls without one. The token is read at each call, since a
    /// reload may change it.
    pub(super) fn with_token(
        &self,
        channel: Channel,
        which: fn(&Tokens) -> Option<Arc<str>>,
    ) -> Channel {
        let tokens = self.tokens.clone();
        Channel::from_fn(move |mut request: Request| {
            let secret = which(&tokens);
            if !request.headers().contains_key(TOKEN)
                && let Some(mut value) =
                    secret.and_then(|secret| http::HeaderValue::from_bytes(secret.as_bytes()).ok())
            {
                value.set_sensitive(true);
                request.headers_mut().insert(TOKEN, value);
            }
            let channel = channel.clone();
            async move { channel.call(request).await }
        })
    }

    /// Lets the HTTP API change the tokens.
    pub(super) fn backend(&self, views: &Views, sync: &AntiEntropy) -> TokenBackend {
        let tokens = self.tokens.clone();
        let file = self.file.clone();
        let views = views.clone();
        let sync = sync.clone();
        let changed: Action = Arc::new(move || {
            views.set_token(tokens.dns().map(|token| token.to_string()));
            sync.compare_now();
            let tokens = tokens.clone();
            let file = file.clone();
            Box::pin(async move {
                let Some(file) = file else { return Ok(()) };
                let written =
                    tokio::task::spawn_blocking(move || save_tokens(&tokens, &file)).await;
                written
                    .map_err(|e| e.to_string())?
                    .map_err(|e| format!("the tokens are in use, and cannot be kept: {e}"))
            })
        });
        TokenBackend {
            tokens: self.tokens.clone(),
            changed,
        }
    }
}

/// Reason why persisted tokens cannot be loaded. The text continues the name of the option.
#[derive(Debug, thiserror::Error)]
enum TokenFileError {
    #[error("needs {0}, which cannot be read: {1}")]
    Unreadable(PathBuf, std::io::Error),
    #[error("needs {0}, which is damaged: mend it, or take it away")]
    Damaged(PathBuf),
}

/// Reads the persisted tokens; a missing file has none.
fn load_tokens(file: &Path) -> Result<Vec<(TokenKind, String)>, TokenFileError> {
    let text = match files::read_text(file) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(TokenFileError::Unreadable(file.to_owned(), e)),
    };
    let all: BTreeMap<String, String> =
        serde_json::from_str(&text).map_err(|_| TokenFileError::Damaged(file.to_owned()))?;
    Ok(all
        .into_iter()
        .filter_map(|(name, secret)| Some((TokenKind::parse(&name)?, secret)))
        .collect())
}

/// Persists the tokens that were set over HTTP.
fn save_tokens(tokens: &Tokens, file: &Path) -> std::io::Result<()> {
    let all = TokenKind::ALL.into_iter().filter_map(|kind| {
        Some((
            kind.names()[0],
            tokens.get_if_set_over_http(kind)?.to_string(),
        ))
    });
    let text =
        serde_json::to_string(&all.collect::<BTreeMap<_, _>>()).map_err(std::io::Error::other)?;
    files::replace(file, text, files::PRIVATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_kept_for_this_user_alone() {
        use std::os::unix::fs::PermissionsExt;
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let file = dir.join(TOKENS_FILE);
        assert_eq!(load_tokens(&file).unwrap(), Vec::new());
        let tokens = Tokens::default();
        tokens.set_from_http(TokenKind::Agent, "secret");
        tokens.set(TokenKind::Default, "of a file");
        save_tokens(&tokens, &file).unwrap();
        save_tokens(&tokens, &file).unwrap();
        assert_eq!(
            load_tokens(&file).unwrap(),
            vec![(TokenKind::Agent, "secret".to_owned())]
        );
        assert_eq!(
            std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        std::fs::write(&file, "{").unwrap();
        assert!(load_tokens(&file).is_err());
    }
}
