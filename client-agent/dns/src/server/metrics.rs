//! Metrics of DNS: responses by code, and latency.
//!
//! A worker counts a batch of packets on its stack and then updates the shared metrics, whose
//! handles are cached. So each response costs one addition.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};

use crate::response_limit::LimitReason;

/// Labels by response code. Extended codes, which need EDNS, count as the last one.
const CODES: [&str; 12] = [
    "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "YXDOMAIN", "YXRRSET",
    "NXRRSET", "NOTAUTH", "NOTZONE", "OTHER",
];

/// Responses of a batch, by response code.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Tally([u32; CODES.len()]);

fn code_index(code: u8) -> usize {
    usize::from(code).min(CODES.len() - 1)
}

impl Tally {
    /// Counts a response by its encoded message.
    pub fn add(&mut self, message: &[u8]) {
        // The low four bits of the fourth byte.
        let code = message.get(3).map_or(u8::MAX, |b| b & 0x0f);
        if let Some(count) = self.0.get_mut(code_index(code)) {
            *count += 1;
        }
    }
}

/// Handles of the metrics.
pub struct DnsMetrics {
    codes: [Counter; CODES.len()],
    memory: Histogram,
    waited: Histogram,
    limited: [Counter; LimitReason::ALL.len()],
    /// The minute since 1970 in which each limit was last logged.
    logged_in: [AtomicU64; LimitReason::ALL.len()],
}

impl std::fmt::Debug for DnsMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DnsMetrics").finish_non_exhaustive()
    }
}

impl Default for DnsMetrics {
    fn default() -> Self {
        Self {
            codes: CODES.map(|code| counter!("consul_dns_queries", "rcode" => code)),
            memory: histogram!("consul_dns_query_seconds", "from" => "memory"),
            waited: histogram!("consul_dns_query_seconds", "from" => "waited"),
            logged_in: Default::default(),
            limited: LimitReason::ALL
                .map(|(_, reason)| counter!("causeway_dns_udp_limited_total", "why" => reason)),
        }
    }
}

impl DnsMetrics {
    /// Counts responses: codes with their numbers.
    pub fn answered(&self, codes: &[(u8, u64)]) {
        for (code, count) in codes {
            if let Some(counter) = self.codes.get(code_index(*code)) {
                counter.increment(*count);
            }
        }
    }

    /// Records a batch of responses from memory. Its latency is recorded once, as that of its first
    /// query, which waited the longest. Under low load, a batch is a single query.
    pub fn batch(&self, codes: &Tally, took: Duration) {
        let mut any = false;
        for (counter, count) in self
            .codes
            .iter()
            .zip(codes.0)
            .filter(|(_, count)| *count > 0)
        {
            counter.increment(u64::from(count));
            any = true;
        }
        if any {
            self.memory.record(took.as_secs_f64());
        }
    }

    /// Counts a truncated response over UDP, and logs each limit once a minute. `unix`: Unix time
    /// in seconds.
    pub fn limited(&self, reason: LimitReason, client: IpAddr, unix: u64) {
        let Some(at) = LimitReason::ALL
            .iter()
            .position(|(listed, _)| *listed == reason)
        else {
            return;
        };
        self.limited[at].increment(1);
        let minute = unix / 60;
        if self.logged_in[at].swap(minute, Ordering::Relaxed) != minute {
            tracing::warn!(
                %client, limit = LimitReason::ALL[at].1,
                "truncated a DNS response at a limit; add your own networks to dns_config.udp_trusted; this is logged once a minute"
            );
        }
    }

    /// Records the latency of a response that waited for a view or an upstream resolver.
    pub fn waited(&self, took: Duration) {
        self.waited.record(took.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_by_code() {
        let mut tally = Tally::default();
        for message in [
            &[0, 1, 0x84, 0x83][..],
            &[0, 1, 0x84, 0x80],
            &[0, 1, 0x84, 0x00],
            &[0, 1, 0, 0x0f],
            &[],
        ] {
            tally.add(message);
        }
        assert_eq!(tally.0, [2, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
    }
}
