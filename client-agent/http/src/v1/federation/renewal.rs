//! The finding of `doctor` on whether any gateway of the federation can renew certificates.

use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{GatewayState, GatewayStatus, RenewRequest};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use futures::StreamExt as _;

use super::SERVERS_TIMEOUT;
use crate::call::Call;
use crate::call::backend::Finding;

/// Number of datacenters that are asked at the same time.
const MAX_CONCURRENT_PROBES: usize = 16;

/// What the gateways of a datacenter revealed about the CA key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CaKey {
    Present,
    Absent,
    Unknown,
}

/// Asks this datacenter, and then the others, until two have the CA key. Also returns the
/// datacenter that is known to be its only holder.
pub(super) async fn finding(call: &Call<'_>, known: &[GatewayStatus]) -> (Finding, Option<String>) {
    let own = &call.ctx.info.datacenter;
    let mut answers = vec![(own.clone(), probe(call, None).await)];
    let holders = |answers: &[(String, CaKey)]| {
        let holders = answers.iter().filter(|(_, key)| *key == CaKey::Present);
        holders.map(|(name, _)| name.clone()).collect::<Vec<_>>()
    };

    let others = known
        .iter()
        .filter(|status| !status.local && status.state() != GatewayState::Left);
    let others: Vec<(String, bool)> = others
        .filter_map(|status| {
            Some((
                status.record.as_ref()?.datacenter.clone(),
                status.state() == GatewayState::Linked,
            ))
        })
        .collect();
    let probes = futures::stream::iter(others).map(|(name, is_linked)| async move {
        let key = if is_linked {
            probe(call, Some(name.clone())).await
        } else {
            CaKey::Unknown
        };
        (name, key)
    });
    let mut probes = probes.buffered(MAX_CONCURRENT_PROBES);
    while let Some(answer) = probes.next().await {
        answers.push(answer);
        if holders(&answers).len() > 1 {
            break;
        }
    }

    let is_complete = answers.iter().all(|(_, key)| *key != CaKey::Unknown);
    let only = <[String; 1]>::try_from(holders(&answers))
        .ok()
        .filter(|_| is_complete);
    (judge(own, &answers), only.map(|[name]| name))
}

/// Requests the renewal of no certificate. Gateways of every release refuse that request for its
/// content only if they have the CA key.
async fn probe(call: &Call<'_>, datacenter: Option<String>) -> CaKey {
    let meta = Meta {
        datacenter,
        trace: Some(call.trace),
        ..Meta::default()
    };
    let mut client = DirectoryClient::new(call.channel());
    match tokio::time::timeout(
        SERVERS_TIMEOUT,
        client.renew(meta.request(RenewRequest::default())),
    )
    .await
    {
        Ok(Err(status)) => match Reason::from_status(&status) {
            Reason::Denied => CaKey::Present,
            Reason::NoPath => CaKey::Absent,
            _ => CaKey::Unknown,
        },
        Ok(Ok(_)) | Err(_) => CaKey::Unknown,
    }
}

fn judge(own: &str, answers: &[(String, CaKey)]) -> Finding {
    let with = |has_key| {
        answers
            .iter()
            .filter(|(_, key)| *key == has_key)
            .map(|(name, _)| name.as_str())
            .collect::<Vec<_>>()
    };
    let holders = with(CaKey::Present);
    let silent = with(CaKey::Unknown);

    let (verdict, found, advice) = match (holders.first(), silent.is_empty()) {
        (Some(holder), _) => (
            "PASS",
            format!("a gateway of {holder} has the CA key and renews certificates"),
            "",
        ),
        (None, true) => (
            "WARN",
            "no gateway has the CA key, so no certificate is renewed and no datacenter can join"
                .to_owned(),
            "set \"gateway.ca_key_file\" on the gateways of one datacenter, or replace all certificates by hand before they expire",
        ),
        (None, false) => (
            "WARN",
            format!(
                "no reachable gateway has the CA key, and {} did not answer",
                silent.join(", ")
            ),
            "restore the link to the datacenter that has the CA key before certificates are due for renewal",
        ),
    };
    let at = own.to_owned();
    let subject = own.to_owned();
    Finding {
        at,
        verdict,
        check: "renewal".to_owned(),
        subject,
        found,
        advice: advice.to_owned(),
    }
}
