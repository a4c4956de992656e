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
/// With more datacenters, most have no link, and the search ends at the first other holder.
const MAX_FULL_MESH: usize = 20;
/// The nearest datacenters of such a federation are probably its hubs, and are asked first.
const LIKELY_HUBS: usize = 2;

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

    let mut others: Vec<&GatewayStatus> = known
        .iter()
        .filter(|status| !status.local && status.state() != GatewayState::Left)
        .collect();
    let count = others.len();
    let (enough, hubs) = if count < MAX_FULL_MESH {
        (2, 0)
    } else {
        others.sort_by_key(|status| (status.rtt_us == 0, status.rtt_us));
        (holders(&answers).len() + 1, LIKELY_HUBS)
    };
    let mut others = others.into_iter().filter_map(|status| {
        let name = status.record.as_ref()?.datacenter.clone();
        Some((name, status.state() == GatewayState::Linked))
    });
    let ask = |(name, is_linked): (String, bool)| async move {
        let key = if is_linked {
            probe(call, Some(name.clone())).await
        } else {
            CaKey::Unknown
        };
        (name, key)
    };
    let first: Vec<_> = others.by_ref().take(hubs).map(ask).collect();
    let rest: Vec<_> = others.map(ask).collect();
    let mut probes = futures::stream::iter(first)
        .buffered(1)
        .chain(futures::stream::iter(rest).buffered(MAX_CONCURRENT_PROBES));
    while holders(&answers).len() < enough
        && let Some(answer) = probes.next().await
    {
        answers.push(answer);
    }

    let is_complete =
        answers.len() > count && answers.iter().all(|(_, key)| *key != CaKey::Unknown);
    let only = <[String; 1]>::try_from(holders(&answers))
        .ok()
        .filter(|_| is_complete);
    let mut finding = judge(own, &answers);
    if answers.len() <= count && holders(&answers).len() == 1 {
        finding
            .found
            .push_str("; run the doctor there to check for a second holder");
    }
    (finding, only.map(|[name]| name))
}

/// Requests the renewal of no certificate. Gateways of every release refuse that request for its
/// content only if they have the CA key.
async fn probe(call: &Call<'_>, datacenter: Option<String>) -> CaKey {
    let meta = Meta {
        datacenter,
        trace: Some(call.trace),
        is_background: true,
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
