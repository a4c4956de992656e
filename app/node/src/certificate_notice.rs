//! Keeps the notice about certificates, which every command and the verdict show to operators.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::material::Material;
use causeway_http::call::backend::Notice;
use causeway_util::clock::sleep_by_wall;
use http::HeaderValue;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::sync::Notify;

use super::shared::Shared;

/// The interval of updates while there is no notice.
const UPDATE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while there is one, which must end soon after its repair.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

/// Names the old CA key that holds up a rotation, or else the certificate that expires first.
pub(super) struct CertificateNotice {
    shared: Arc<Shared>,
    /// The outgoing CA with whose key the gateway still signs.
    old_authority: Mutex<Option<CertificateDer<'static>>>,
    began: Notify,
    pub(super) line: Notice,
}

impl CertificateNotice {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            old_authority: Mutex::default(),
            began: Notify::new(),
            line: Notice::default(),
        }
    }

    pub(super) fn old_authority(&self) -> Option<CertificateDer<'static>> {
        self.old_authority.lock().clone()
    }

    /// Reports that the gateway signs with the key of this CA, also in the log.
    pub(super) fn report_old_key(&self, authority: CertificateDer<'static>) {
        if self.old_authority.lock().replace(authority).is_none() {
            tracing::warn!(to_do = %self.old_key_advice(), "this node needs an operator");
        }
        self.update();
    }

    pub(super) fn forget_old_key(&self) {
        *self.old_authority.lock() = None;
    }

    fn old_key_advice(&self) -> String {
        let gateway = self.shared.plan.gateway.as_ref();
        let key = gateway.and_then(|gateway| gateway.ca_key.as_ref());
        let key = key.map_or_else(String::new, |path| path.display().to_string());
        format!(
            "its gateway signs with the key of the old CA, which holds up the rotation: put the \
             new key into {key} (gateway.ca_key_file) and run `causeway reload`, or restart it \
             without that file"
        )
    }

    pub(super) fn update(&self) {
        // The lock keeps an earlier update from overwriting a later one.
        let old_authority = self.old_authority.lock();
        let all = &self.shared.materials;
        let now = SystemTime::now();
        let materials = [&all.rpc, &all.gateway, &all.https, &all.dns];
        let materials = || materials.into_iter().flatten();
        let ends = |material: &Material| material.not_after().min(material.authority_not_after());
        let first = materials()
            .filter_map(|material| Some((ends(material), material.expiry_notice(now)?)))
            // Of those that share a file, the first knows why it is not renewed.
            .min_by_key(|(end, _)| *end);
        let text = if old_authority.is_some() {
            Some(self.old_key_advice())
        } else {
            first.map(|(_, text)| text)
        };

        // Node names have no characters that are invalid in headers.
        let node = &self.shared.plan.node_name;
        let line = text
            .and_then(|text| HeaderValue::from_bytes(format!("{node}: {text}").as_bytes()).ok());
        let has_line = line.is_some();
        if self.line.swap(line.map(Arc::new)).is_none() && has_line {
            self.began.notify_one();
        }

        let authorities = materials().filter(|material| material.has_authorities());
        if let Some(end) = authorities
            .map(|material| material.authority_not_after())
            .min()
        {
            let left = end.duration_since(now).unwrap_or_default();
            metrics::gauge!("causeway_authority_seconds_left").set(left.as_secs_f64());
        }
    }

    /// Waits until the next update is due.
    pub(super) async fn due(&self) {
        let interval = match *self.line.load() {
            Some(_) => REPAIR_INTERVAL,
            None => UPDATE_INTERVAL,
        };
        tokio::select! {
            () = self.began.notified() => {}
            () = sleep_by_wall(interval) => {}
        }
    }
}
