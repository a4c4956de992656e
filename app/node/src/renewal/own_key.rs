//! Replaces expired certificates, and those from the future, on a machine that has the CA key.
//!
//! No gateway renews such a certificate, and its node cannot even ask. This happens when a
//! datacenter starts from an old copy of its directory, or after its clock was corrected.

use std::path::PathBuf;
use std::time::SystemTime;

use causeway_certs::authority::Authority;
use causeway_certs::in_force;
use causeway_certs::material::{Files, Material};
use causeway_certs::requests::KeyRequest;
use causeway_certs::{succession, verify};
use causeway_config::plan::Plan;

/// The files of the command line's certificate, which lie beside those of a server.
pub(super) fn command_line_files(plan: &Plan, server: &Files) -> Option<Files> {
    let own = server.cert.as_ref().filter(|_| plan.server)?;
    let file = |suffix| {
        own.with_file_name(format!(
            "{}-cli-{}-0{suffix}.pem",
            plan.datacenter, plan.domain
        ))
    };
    Some(Files {
        ca: server.ca.clone(),
        cert: Some(file("")),
        key: Some(file("-key")),
    })
}

/// Replaces each such certificate of this node. Blocks. Loading the files reports what stays wrong.
pub(crate) fn renew_untimely(plan: &Plan) {
    let Some(gateway) = &plan.gateway else { return };
    let Ok(Some(authority)) = crate::gateway::authority(gateway) else {
        return;
    };
    let command_line = plan
        .tls
        .as_ref()
        .and_then(|own| command_line_files(plan, own));
    let https = plan.https_tls.as_ref().map(|https| &https.files);
    for files in plan
        .tls
        .iter()
        .chain([&gateway.tls])
        .chain(https)
        .chain(&command_line)
    {
        let Some((path, old, new)) = successor(files, &authority, &plan.domain) else {
            continue;
        };
        match in_force::replace([path], |ledger| ledger.record(&old, &new)) {
            Ok(()) => {
                tracing::warn!(file = %path.display(), "replaced a certificate that is not valid by this machine's clock")
            }
            Err(error) => {
                tracing::error!(file = %path.display(), %error, "cannot replace a certificate that is not valid by this machine's clock")
            }
        }
    }
}

/// The file with its old and its new certificate, if nothing but the time is wrong with its certificate.
fn successor<'a>(
    files: &'a Files,
    authority: &Authority,
    domain: &str,
) -> Option<(&'a PathBuf, String, String)> {
    let (path, key) = (files.cert.as_ref()?, files.key.as_deref()?);
    let now = SystemTime::now();
    let old = succession::certificate(in_force::read_pem(path).ok()?.as_bytes())?;
    if verify::is_timely(&old, now) || !authority.has_issued(&old) {
        return None;
    }
    // A revoked certificate stays refused.
    let trusted = Material::load(
        Files {
            ca: files.ca.clone(),
            cert: None,
            key: None,
        },
        domain,
    )
    .ok()?;
    if !trusted.accepts(&old, verify::validity(&old)?.start) {
        return None;
    }
    let request = KeyRequest::new(Some(&super::private_key(key).ok()?)).ok()?;
    let text = authority.reissue(&old, &request.csr, domain, now).ok()?;
    Some((path, succession::pem(&old), text))
}
