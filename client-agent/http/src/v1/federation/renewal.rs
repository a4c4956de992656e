//! The finding of `doctor` on whether any gateway of the federation can renew certificates.

use std::time::Duration;

use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{GatewayState, GatewayStatus, RenewRequest};
use causeway_proto::findings::Kind;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::{Finding, Severity};
use futures::StreamExt as _;

use super::SERVERS_TIMEOUT;
use crate::call::Call;

/// Number of datacenters that are asked at the same time.
const MAX_CONCURRENT_PROBES: usize = 16;
/// With more datacenters, most have no link, and the search ends at the first other holder.
const MAX_FULL_MESH: usize = 20;
/// The nearest datacenters of such a federation are probably its hubs, and are asked first.
const LIKELY_HUBS: usize = 2;
/// Time for asking all other datacenters.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// The part of that time for each likely hub.
const HUB_TIMEOUT: Duration = Duration::from_secs(5);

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
    search(&call.ctx.info.datacenter, known, &|name| probe(call, name)).await
}

/// `probe` asks the named datacenter, or this one.
async fn search<F: Future<Output = CaKey>>(
    own: &str,
    known: &[GatewayStatus],
    probe: &impl Fn(Option<String>) -> F,
) -> (Finding, Option<String>) {
    let mut answers = vec![(own.to_owned(), probe(None).await)];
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
            probe(Some(name.clone())).await
        } else {
            CaKey::Unknown
        };
        (name, key)
    };
    let ask_hub = |hub: (String, bool)| async move {
        let unknown = (hub.0.clone(), CaKey::Unknown);
        tokio::time::timeout(HUB_TIMEOUT, ask(hub))
            .await
            .unwrap_or(unknown)
    };
    let first: Vec<_> = others.by_ref().take(hubs).map(ask_hub).collect();
    let rest: Vec<_> = others.map(ask).collect();
    let mut probes = futures::stream::iter(first)
        .buffered(1)
        .chain(futures::stream::iter(rest).buffer_unordered(MAX_CONCURRENT_PROBES));
    let collect = async {
        while holders(&answers).len() < enough
            && let Some(answer) = probes.next().await
        {
            answers.push(answer);
        }
    };
    let has_timed_out = tokio::time::timeout(SEARCH_TIMEOUT, collect).await.is_err();
    answers.sort_by_cached_key(|(name, _)| (name != own, name.clone()));

    let is_complete =
        answers.len() > count && answers.iter().all(|(_, key)| *key != CaKey::Unknown);
    let only = <[String; 1]>::try_from(holders(&answers))
        .ok()
        .filter(|_| is_complete);
    let mut finding = judge(own, &answers);
    if has_timed_out {
        if holders(&answers).is_empty() {
            "no gateway with the CA key was found".clone_into(&mut finding.summary);
            "run the doctor in the datacenter that should have the CA key"
                .clone_into(&mut finding.advice);
        }
        let checked = answers.iter().filter(|(_, key)| *key != CaKey::Unknown);
        finding.summary.push_str(&format!(
            "; only {} of {} datacenters answered within {} s",
            checked.count(),
            count + 1,
            SEARCH_TIMEOUT.as_secs()
        ));
    } else if answers.len() <= count && holders(&answers).len() == 1 {
        finding
            .summary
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
            Severity::Pass,
            format!("a gateway of {holder} has the CA key and renews certificates"),
            "",
        ),
        (None, true) => (
            Severity::Warning,
            "no gateway has the CA key, so no certificate is renewed and no datacenter can join"
                .to_owned(),
            "set \"gateway.ca_key_file\" on the gateways of one datacenter, or replace all \
             certificates by hand before they expire",
        ),
        (None, false) => (
            Severity::Warning,
            format!(
                "no reachable gateway has the CA key, and {} did not answer",
                silent.join(", ")
            ),
            "restore the link to the datacenter that has the CA key before certificates are due \
             for renewal",
        ),
    };
    Finding::new(Kind::Renewal, verdict, own, found)
        .advises(advice)
        .found_at(own)
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::GatewayRecord;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_search_among_many_slow_datacenters_ends_and_says_that_it_is_incomplete() {
        let linked = |n| GatewayStatus {
            record: Some(GatewayRecord {
                datacenter: format!("dc{n}"),
                ..GatewayRecord::default()
            }),
            state: GatewayState::Linked.into(),
            ..GatewayStatus::default()
        };
        let known: Vec<GatewayStatus> = (1..1000).map(linked).collect();
        for (own, verdict) in [
            (CaKey::Present, Severity::Pass),
            (CaKey::Absent, Severity::Warning),
        ] {
            let probe = |name: Option<String>| async move {
                tokio::time::sleep(Duration::from_secs(2)).await;
                name.map_or(own, |_| CaKey::Absent)
            };
            let (finding, only_holder) = search("dc0", &known, &probe).await;
            assert_eq!((finding.severity(), only_holder), (verdict, None));
            let found = finding.summary;
            assert!(
                found.ends_with("of 1000 datacenters answered within 15 s"),
                "{found}"
            );
            assert!(!found.contains("no gateway has"), "{found}");
        }

        let probe = |name: Option<String>| async move {
            match name.as_deref() {
                Some("dc1" | "dc2" | "dc3") => std::future::pending().await,
                Some("dc500") => CaKey::Present,
                _ => CaKey::Absent,
            }
        };
        let found = search("dc0", &known, &probe).await.0.summary;
        assert!(found.starts_with("a gateway of dc500 has"), "{found}");
    }
}
