//! Description of this agent in `agent/self`.

use std::net::SocketAddr;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use causeway_api::render::Setting;
use causeway_config::options::{Settings, table as t};
use causeway_config::plan::{Listen, Plan, host_name};
use causeway_config::version;
use causeway_http::Info;
use serde_json::Value;

/// Collects the contents of `agent/self`.
pub fn info(plan: &Plan, node_id: &str) -> Info {
    let s = &plan.settings;
    let text = |v: String| Setting::Text(v);
    let go = |d: Duration| Setting::Text(causeway_util::duration::format(d));
    let listens = |list: &[SocketAddr], protos: &[&str]| {
        let all = protos.iter().flat_map(|proto| {
            list.iter()
                .map(move |a| Setting::Text(format!("{proto}://{a}")))
        });
        Setting::List(all.collect())
    };
    let port = |list: &[SocketAddr]| Setting::Int(list.first().map_or(-1, |a| i64::from(a.port())));

    let http: Vec<SocketAddr> = plan
        .http
        .iter()
        .filter_map(|l| match l {
            Listen::Tcp(addr) => Some(*addr),
            Listen::Unix(_) => None,
        })
        .collect();

    let rows = [
        ("ACLsEnabled", Setting::Bool(s.bool(&t::ACL_ENABLED))),
        ("AdvertiseAddrLAN", text(plan.advertise.to_string())),
        ("AdvertiseAddrWAN", text(plan.advertise_wan.to_string())),
        ("BindAddr", text(plan.bind.to_string())),
        // Consul shows `bootstrap_expect = 1` as `bootstrap`.
        (
            "Bootstrap",
            Setting::Bool(plan.bootstrap || plan.bootstrap_expect == 1),
        ),
        (
            "BootstrapExpect",
            Setting::Int(if plan.bootstrap_expect == 1 {
                0
            } else {
                plan.bootstrap_expect as i64
            }),
        ),
        (
            "CheckOutputMaxSize",
            Setting::Int(s.integer(&t::CHECK_OUTPUT_MAX_SIZE)),
        ),
        (
            "CheckUpdateInterval",
            go(s.duration(&t::CHECK_UPDATE_INTERVAL)),
        ),
        ("ConnectEnabled", Setting::Bool(false)),
        ("DNSAddrs", listens(&plan.dns, &["tcp", "udp"])),
        ("DNSDomain", text(format!("{}.", plan.domain))),
        ("DNSPort", port(&plan.dns)),
        (
            "DataDir",
            text(
                plan.data_dir
                    .as_ref()
                    .map(|d| d.display().to_string())
                    .unwrap_or_default(),
            ),
        ),
        ("Datacenter", text(plan.datacenter.clone())),
        (
            "EnableLocalScriptChecks",
            Setting::Bool(s.bool(&t::ENABLE_LOCAL_SCRIPT_CHECKS)),
        ),
        (
            "EnableRemoteScriptChecks",
            Setting::Bool(s.bool(&t::ENABLE_SCRIPT_CHECKS)),
        ),
        ("GRPCPort", Setting::Int(-1)),
        ("HTTPAddrs", listens(&http, &["tcp"])),
        ("HTTPSAddrs", listens(&plan.https, &["tcp"])),
        ("HTTPPort", port(&http)),
        ("HTTPSPort", port(&plan.https)),
        (
            "KVMaxValueSize",
            Setting::Int(s.integer(&t::LIMITS_KV_MAX_VALUE_SIZE)),
        ),
        ("NodeID", text(node_id.to_owned())),
        ("NodeName", text(plan.node_name.clone())),
        (
            "SerfPortLAN",
            Setting::Int(i64::from(plan.gossip_bind.port())),
        ),
        ("ServerMode", Setting::Bool(plan.server)),
        ("ServerPort", Setting::Int(i64::from(plan.rpc_port))),
        ("VerifyIncomingRPC", Setting::Bool(plan.verify_incoming_rpc)),
    ];

    Info {
        node_name: plan.node_name.clone(),
        node_id: node_id.to_owned(),
        datacenter: plan.datacenter.clone(),
        server: plan.server,
        version: version::CONSUL.to_owned(),
        revision: format!("causeway-{}", version::CAUSEWAY),
        build_date: version::build_date(),
        advertise: Some(plan.advertise),
        host_name: host_name(),
        meta: Arc::new(RwLock::new(plan.node_meta.clone())),
        key_recipients: Arc::new(RwLock::new(
            plan.settings
                .list(&causeway_config::options::table::ACL_STANDBY_DATACENTERS),
        )),
        bootstrap: plan.bootstrap,
        acl_default_policy: if s.bool(&t::ACL_ENABLED) {
            s.string_or_default(&t::ACL_DEFAULT_POLICY)
        } else {
            String::new()
        },
        mesh_is_off: mesh_is_off(s),
        debug_config: super::debug::config(
            plan,
            rows.into_iter().map(|(k, v)| (k.to_owned(), v)).collect(),
        ),
    }
}

/// Whether `connect` has `enabled = false`; the last file wins.
fn mesh_is_off(settings: &Settings) -> bool {
    let blocks = settings
        .raw(&t::CONNECT)
        .flat_map(|(value, _)| match value {
            Value::Array(blocks) => blocks.as_slice(),
            block => std::slice::from_ref(block),
        });
    let enabled = blocks
        .filter_map(Value::as_object)
        .flatten()
        .filter(|(key, _)| key.eq_ignore_ascii_case("enabled"));
    enabled
        .last()
        .is_some_and(|(_, on)| *on == Value::Bool(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mesh_is_off_where_the_last_file_says_so() {
        for (files, off) in [
            (&["{}"][..], false),
            (&[r#"{"connect":{"enabled":false}}"#][..], true),
            (
                &[
                    r#"{"connect":{"enabled":false}}"#,
                    r#"{"connect":{"enabled":true}}"#,
                ][..],
                false,
            ),
            (
                &[
                    r#"{"connect":[{"Enabled":false}]}"#,
                    r#"{"connect":{"ca_provider":"consul"}}"#,
                ][..],
                true,
            ),
        ] {
            let mut settings = Settings::default();
            files
                .iter()
                .for_each(|text| settings.read_text("x.json", text, false).unwrap());
            assert_eq!(mesh_is_off(&settings), off, "{files:?}");
        }
    }
}
