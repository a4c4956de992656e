//! Reads the fields that a definition has both in a request and in a configuration file.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{
    CheckDefinition, CheckKind, CheckTls, HttpCheck, ScriptCheck, Secret, ServiceDefinition,
};

/// An object whose fields are named as in the API. Each source words its own errors, and an absent
/// field has its type's default.
pub trait DefinitionFields {
    type Error;

    fn has(&self, name: &str) -> bool;
    fn text(&self, name: &str) -> Result<String, Self::Error>;
    fn texts(&self, name: &str) -> Result<Vec<String>, Self::Error>;
    fn text_map(&self, name: &str) -> Result<BTreeMap<String, String>, Self::Error>;
    fn flag(&self, name: &str) -> Result<bool, Self::Error>;
    fn count(&self, name: &str) -> Result<u32, Self::Error>;
    fn duration(&self, name: &str) -> Result<Duration, Self::Error>;
    fn header(&self) -> Result<BTreeMap<String, Vec<String>>, Self::Error>;
}

/// A service without its ports and nested objects, for which the two sources have different rules.
pub fn service<F: DefinitionFields>(fields: &F) -> Result<ServiceDefinition, F::Error> {
    Ok(ServiceDefinition {
        id: fields.text("ID")?,
        name: fields.text("Name")?,
        tags: fields.texts("Tags")?,
        address: fields.text("Address")?,
        meta: fields.text_map("Meta")?,
        enable_tag_override: fields.flag("EnableTagOverride")?,
        kind: fields.text("Kind")?,
        socket_path: fields.text("SocketPath")?,
        token: Secret(fields.text("Token")?),
        ..ServiceDefinition::default()
    })
}

/// A check without its ID, status and output size, for which the two sources have different rules.
pub fn check<F: DefinitionFields>(fields: &F) -> Result<CheckDefinition, F::Error> {
    Ok(CheckDefinition {
        kind: kind(fields)?,
        name: fields.text("Name")?,
        notes: fields.text("Notes")?,
        service_id: fields.text("ServiceID")?,
        interval: fields.duration("Interval")?,
        timeout: fields.duration("Timeout")?,
        ttl: fields.duration("TTL")?,
        success_before_passing: fields.count("SuccessBeforePassing")?,
        failures_before_warning: fields.count("FailuresBeforeWarning")?,
        failures_before_critical: fields.count("FailuresBeforeCritical")?,
        deregister_critical_service_after: fields.duration("DeregisterCriticalServiceAfter")?,
        token: Secret(fields.text("Token")?),
        ..CheckDefinition::default()
    })
}

fn kind<F: DefinitionFields>(fields: &F) -> Result<CheckKind, F::Error> {
    let args = match fields.texts("Args")? {
        args if args.is_empty() => fields.texts("ScriptArgs")?,
        args => args,
    };
    // The API has refused this field before.
    let script = fields.text("Script")?;
    let http = fields.text("HTTP")?;
    let tcp = fields.text("TCP")?;
    let udp = fields.text("UDP")?;
    let grpc = fields.text("GRPC")?;
    let alias_node = fields.text("AliasNode")?;
    let alias_service = fields.text("AliasService")?;
    let h2ping = fields.text("H2PING")?;
    let unit = fields.text("OSService")?;
    let tls = |enabled| {
        Ok(CheckTls {
            enabled,
            skip_verify: fields.flag("TLSSkipVerify")?,
            server_name: fields.text("TLSServerName")?,
        })
    };

    Ok(if !args.is_empty() || !script.is_empty() {
        let script = if args.is_empty() {
            ScriptCheck::Shell(script)
        } else {
            ScriptCheck::Args(args)
        };
        match fields.text("DockerContainerID")? {
            container if container.is_empty() => CheckKind::Script(script),
            container => CheckKind::Docker {
                container,
                shell: fields.text("Shell")?,
                script,
            },
        }
    } else if !http.is_empty() {
        CheckKind::Http(HttpCheck {
            url: http,
            method: fields.text("Method")?,
            header: fields.header()?,
            body: fields.text("Body")?,
            tls_skip_verify: fields.flag("TLSSkipVerify")?,
            tls_server_name: fields.text("TLSServerName")?,
            disable_redirects: fields.flag("DisableRedirects")?,
        })
    } else if !tcp.is_empty() {
        CheckKind::Tcp {
            address: tcp,
            tls: tls(fields.flag("TCPUseTLS")?)?,
        }
    } else if !udp.is_empty() {
        CheckKind::Udp { address: udp }
    } else if !grpc.is_empty() {
        CheckKind::Grpc {
            address: grpc,
            tls: tls(fields.flag("GRPCUseTLS")?)?,
        }
    } else if !h2ping.is_empty() {
        // Unlike other checks, it uses TLS by default.
        CheckKind::H2Ping {
            address: h2ping,
            tls: tls(!fields.has("H2PingUseTLS") || fields.flag("H2PingUseTLS")?)?,
        }
    } else if !unit.is_empty() {
        CheckKind::OsService { unit }
    } else if !alias_node.is_empty() || !alias_service.is_empty() {
        CheckKind::Alias {
            node: alias_node,
            service: alias_service,
        }
    } else {
        CheckKind::Ttl
    })
}
