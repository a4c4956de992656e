//! Rendezvous hashing: assigns topics of other datacenters to gateways. Pure.

use std::net::SocketAddr;

/// Sorts the gateways for a view, best first. All servers of a datacenter choose the same one, and
/// the loss of a gateway moves only its own views. `subscription`: the encoded subscription.
pub(crate) fn order(datacenter: &str, subscription: &[u8], gateways: &mut [SocketAddr]) {
    let topic = hash(hash(SEED, datacenter.as_bytes()), subscription);
    gateways.sort_by_cached_key(|gateway| {
        let score = mix(topic ^ mix(hash(SEED, gateway.to_string().as_bytes())));
        (std::cmp::Reverse(score), *gateway)
    });
}

const SEED: u64 = 0xcbf2_9ce4_8422_2325;

/// FNV-1a. Must be the same in all versions, so that their servers agree.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(seed, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Mixes the bits (finalizer of SplitMix64).
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateways(n: u8) -> Vec<SocketAddr> {
        (1..=n)
            .map(|i| SocketAddr::from(([10, 0, 0, i], 8303)))
            .collect()
    }

    #[test]
    fn all_servers_choose_alike_and_a_loss_moves_only_its_own() {
        let (mut load, mut moved) = ([0_usize; 3], 0);
        for topic in 0..3000 {
            let subscription = format!("svc-{topic}");
            let mut all = gateways(3);
            order("dc2", subscription.as_bytes(), &mut all);
            let mut other = gateways(3);
            other.reverse();
            order("dc2", subscription.as_bytes(), &mut other);
            assert_eq!(all, other);
            let best = all[0];
            load[gateways(3).iter().position(|g| *g == best).unwrap()] += 1;
            let mut left: Vec<_> = gateways(3)
                .into_iter()
                .filter(|g| *g != gateways(3)[2])
                .collect();
            order("dc2", subscription.as_bytes(), &mut left);
            moved += usize::from(best != gateways(3)[2] && left[0] != best);
        }
        assert!(load.iter().all(|n| (800..1200).contains(n)), "{load:?}");
        assert_eq!(moved, 0);
    }
}
