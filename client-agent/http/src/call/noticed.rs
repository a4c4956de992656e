//! Dates the findings that no server has dated, such as the one on servers that do not answer.

use causeway_proto::verdict::Finding;
use lru::LruCache;
use parking_lot::Mutex;

/// Callers choose the names that they ask about, so the table needs a limit.
const MAX_DATACENTERS: usize = 1024;
/// After this time without a question, a fault may have ended and returned unseen.
const MAX_PAUSE_MS: u64 = 30 * 60 * 1000;

/// The undated findings in the last verdict on one datacenter.
struct Last {
    asked_ms: u64,
    /// The name of each one, with the time at which it first appeared.
    findings: Vec<(String, u64)>,
}

/// Remembers when this agent first noticed each fault.
pub struct Noticed(Mutex<LruCache<String, Last>>);

impl Default for Noticed {
    fn default() -> Self {
        Self(Mutex::new(LruCache::unbounded()))
    }
}

impl Noticed {
    /// `findings` must be all those of the datacenter, because the missing ones count as ended.
    pub(crate) fn date(&self, datacenter: &str, findings: &mut [Finding], now_ms: u64) {
        let mut all = self.0.lock();
        let before = match all.pop(datacenter) {
            Some(last) if now_ms < last.asked_ms + MAX_PAUSE_MS => last.findings,
            _ => Vec::new(),
        };
        let mut last = Last {
            asked_ms: now_ms,
            findings: Vec::new(),
        };
        for finding in findings {
            if finding.since_ms > 0 || !finding.is_fault() {
                continue;
            }
            let earlier = before.iter().find(|(name, _)| *name == finding.name);
            finding.since_ms = earlier.map_or(now_ms, |(_, since_ms)| *since_ms);
            last.findings.push((finding.name.clone(), finding.since_ms));
        }
        if !last.findings.is_empty() {
            all.put(datacenter.to_owned(), last);
        }
        if all.len() > MAX_DATACENTERS {
            all.pop_lru();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_keeps_its_date_until_it_ends_or_nobody_asks() {
        let noticed = Noticed::default();
        let since = |now_ms| {
            let mut findings = [Finding::no_leader("dc2")];
            noticed.date("dc2", &mut findings, now_ms);
            findings[0].since_ms
        };
        assert_eq!([since(10), since(20)], [10, 10]);
        noticed.date("dc3", &mut [], 30);
        assert_eq!(since(40), 10);
        noticed.date("dc2", &mut [], 50);
        assert_eq!(since(60), 60);
        assert_eq!(since(60 + MAX_PAUSE_MS), 60 + MAX_PAUSE_MS);
    }
}
