//! Certificates of this process: one set for each purpose, loaded at startup and on reload.

use std::sync::Arc;
use std::time::Duration;

use causeway_certs::material::{Files, LoadError, Material, StagedMaterial};
use causeway_certs::tls_config::Https;
use causeway_config::options::table as t;
use causeway_config::plan::{CertificateRequest, Plan};
use causeway_proto::peer::Role;
use causeway_rpc::serve::ClientAuth;
use causeway_util::tasks::Tasks;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

/// How often certificate files are checked for changes.
const WATCH_INTERVAL: Duration = Duration::from_secs(3);

/// Adds the certificate that the servers issued to these files, if there is a valid one.
pub(super) fn files(plan: &Plan, files: &Files) -> Files {
    let Some(request) = plan
        .certificate_request
        .as_ref()
        .filter(|_| files.cert.is_none())
    else {
        return files.clone();
    };
    let with = issued(files.clone(), request);
    let agent = |m: Arc<Material>| m.require(Role::Agent, &plan.datacenter).is_ok();
    if Material::for_agent(with.clone(), &plan.domain).is_ok_and(agent) {
        with
    } else {
        files.clone()
    }
}

/// Loads these files, which need no certificate if the servers issue it.
pub(super) fn load(plan: &Plan, configured: &Files) -> Result<Arc<Material>, LoadError> {
    match plan.certificate_request.is_some() && configured.cert.is_none() {
        true => Material::for_agent(files(plan, configured), &plan.domain),
        false => Material::load(configured.clone(), &plan.domain),
    }
}

/// Disables TLS for RPC if the certificate is only for HTTPS: it names no server, and no setting
/// requires TLS for RPC. Consul does the same. Returns a warning.
pub(super) fn disable_rpc_tls_if_https_only(plan: &mut Plan) -> Option<String> {
    let files = plan
        .tls
        .as_ref()
        .filter(|_| plan.rpc_may_be_plaintext && plan.gateway.is_none())?;
    let unfit = load(plan, files)
        .ok()?
        .require(Role::Server, &plan.datacenter)
        .err()?;
    plan.tls = None;
    Some(format!(
        "{unfit}; until then it serves HTTPS alone, and RPC is in clear"
    ))
}

/// Adds the certificate that the servers issue to these files.
pub(super) fn issued(files: Files, request: &CertificateRequest) -> Files {
    Files {
        cert: Some(request.file.clone()),
        key: Some(request.file.clone()),
        ..files
    }
}

/// Certificates by purpose. Each has its own [`Material`], even for the same files: a reload may
/// change one of them.
#[derive(Clone, Default)]
pub(super) struct Materials {
    pub(super) rpc: Option<Arc<Material>>,
    pub(super) https: Option<Arc<Material>>,
    pub(super) gateway: Option<Arc<Material>>,
    pub(super) dns: Option<Arc<Material>>,
}

impl Materials {
    /// Loads the files in the plan, and checks that each certificate fits its purpose. Adds to the
    /// warnings.
    pub(super) fn load(plan: &Plan, warnings: &mut Vec<String>) -> Result<Self, LoadError> {
        let load = |files: Option<&Files>| files.map(|files| load(plan, files)).transpose();
        let all = Self {
            rpc: load(plan.tls.as_ref())?,
            https: load(plan.https_tls.as_ref().map(|https| &https.files))?,
            dns: load(plan.encrypted_dns.as_ref().map(|dns| &dns.files))?,
            gateway: plan
                .gateway
                .as_ref()
                .map(|g| Material::load(g.tls.clone(), &plan.domain))
                .transpose()?,
        };

        if let (true, Some(material)) = (plan.server, &all.rpc) {
            material.require(Role::Server, &plan.datacenter)?;
        }
        if let Some(material) = &all.gateway {
            material.require(Role::Gateway, &plan.datacenter)?;
        }

        for material in [&all.rpc, &all.https, &all.gateway].into_iter().flatten() {
            material.set_datacenter(&plan.datacenter);
        }
        if let Some(refused) = all
            .rpc
            .as_ref()
            .and_then(|own| own.refused_in(&plan.datacenter))
        {
            warnings.push(format!(
                "cert_file: the servers of this datacenter refuse this agent: {refused}"
            ));
        }
        Ok(all)
    }

    /// Reloads files that change, until the node stops.
    pub(super) fn watch(&self, tasks: &Tasks, stop: &CancellationToken) {
        for material in [&self.rpc, &self.gateway, &self.https, &self.dns]
            .into_iter()
            .flatten()
        {
            tasks.spawn(
                material
                    .clone()
                    .watch(WATCH_INTERVAL, stop.clone().cancelled_owned()),
            );
        }
    }

    /// Loads the files of a new plan, and checks them as [`Materials::load`] does. Changes nothing.
    pub(super) fn stage(
        &self,
        plan: &Plan,
    ) -> Result<Vec<(Arc<Material>, StagedMaterial)>, LoadError> {
        let mut staged = Vec::new();
        let mut read = |material: &Arc<Material>,
                        configured: &Files,
                        role: Option<Role>|
         -> Result<(), LoadError> {
            let read = material.stage(files(plan, configured))?;
            if let Some(role) = role {
                read.require(role, &plan.datacenter)?;
            }
            staged.push((material.clone(), read));
            Ok(())
        };

        if let (Some(material), Some(files)) = (&self.rpc, &plan.tls) {
            read(material, files, plan.server.then_some(Role::Server))?;
        }
        if let (Some(material), Some(gateway)) = (&self.gateway, &plan.gateway) {
            read(material, &gateway.tls, Some(Role::Gateway))?;
        }
        if let (Some(material), Some(https)) = (&self.https, &plan.https_tls) {
            read(material, &https.files, None)?;
        }
        if let (Some(material), Some(dns)) = (&self.dns, &plan.encrypted_dns) {
            read(material, &dns.files, None)?;
        }
        Ok(staged)
    }

    /// Changed keys that switch TLS on or off, which requires a restart, as in Consul.
    pub(super) fn toggled_keys(&self, plan: &Plan) -> impl Iterator<Item = &'static str> {
        let rpc = (self.rpc.is_some() != plan.tls.is_some()).then_some(t::CA_FILE.key);
        rpc.into_iter()
            .chain((self.https.is_some() != plan.https_tls.is_some()).then_some(t::PORTS_HTTPS.key))
    }
}

/// Current settings of HTTPS: whether client certificates are required, and the TLS rules.
pub(super) type CurrentHttps = Arc<RwLock<(bool, Https)>>;

/// Current TLS settings, besides files.
#[derive(Clone)]
pub(super) struct TlsRules {
    /// Whether RPC requires client certificates.
    pub(super) rpc: ClientAuth,
    /// `None`: HTTPS is off.
    pub(super) https: Option<CurrentHttps>,
}

impl TlsRules {
    pub(super) fn of(plan: &Plan) -> Result<Self, LoadError> {
        let https = Self::https(plan)?.map(|https| Arc::new(RwLock::new(https)));
        Ok(Self {
            rpc: plan.verify_incoming_rpc.into(),
            https,
        })
    }

    /// Settings of HTTPS in a plan.
    pub(super) fn https(plan: &Plan) -> Result<Option<(bool, Https)>, LoadError> {
        let settled = plan
            .https_tls
            .as_ref()
            .map(|https| https.rules.validate())
            .transpose()?;
        Ok(settled.map(|rules| (plan.verify_incoming_https, rules)))
    }

    /// Applies the settings of a plan to new connections.
    pub(super) fn set(&self, plan: &Plan, https: Option<(bool, Https)>) {
        self.rpc.set(plan.verify_incoming_rpc);
        if let (Some(in_force), Some(https)) = (&self.https, https) {
            *in_force.write() = https;
        }
    }
}
