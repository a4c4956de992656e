//! DNS cookies (RFC 7873, in the format of RFC 9018): prove the client's source address.

use std::hash::Hasher;
use std::net::IpAddr;

use siphasher::sip::SipHasher24;

/// Code of the option.
pub const OPTION: u16 = 10;
/// Size of the client cookie in bytes.
const CLIENT_COOKIE_BYTES: usize = 8;
/// Size of the server cookie in bytes.
const SERVER_COOKIE_BYTES: usize = 16;
/// Size of the option with both cookies, in bytes.
pub const OPTION_BYTES: usize = 4 + CLIENT_COOKIE_BYTES + SERVER_COOKIE_BYTES;
/// Validity of a cookie in seconds.
const LIFETIME_SECS: u32 = 3600;
/// Age in seconds from which a cookie is renewed.
const RENEWAL_AGE_SECS: u32 = 1800;
/// Tolerated clock skew into the future, in seconds.
const MAX_CLOCK_SKEW_SECS: u32 = 300;

/// Validity of a query's cookie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CookieStatus {
    /// The query has no cookie.
    Absent,
    /// The cookie has an invalid length: FORMERR.
    Malformed,
    /// A client cookie without a valid server cookie. Contains the option for the response.
    Unproven([u8; OPTION_BYTES]),
    /// A valid server cookie for this address. Contains the option for the response.
    Proven([u8; OPTION_BYTES]),
}

/// Makes and verifies cookies. The key is random at each start, so older cookies are invalid and
/// are replaced in the next response.
pub struct CookieSigner {
    key: (u64, u64),
}

impl std::fmt::Debug for CookieSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key is a secret.
        f.write_str("CookieSigner")
    }
}

impl CookieSigner {
    /// Creates a signer with this key.
    pub fn new(key: (u64, u64)) -> Self {
        Self { key }
    }

    /// Verifies the cookie in a query's options. `now`: Unix time in seconds, which may wrap (RFC
    /// 1982).
    pub fn verify(&self, options: &[u8], from: IpAddr, now: u32) -> CookieStatus {
        let Some(cookie) = find(options) else {
            return CookieStatus::Absent;
        };
        if !matches!(cookie.len(), 8 | 16..=40) {
            return CookieStatus::Malformed;
        }
        let Some((client, server)) = cookie.split_first_chunk::<CLIENT_COOKIE_BYTES>() else {
            return CookieStatus::Malformed;
        };
        let made = |time| option(client, &self.sign(client, time, from));
        if let Ok(server) = <&[u8; SERVER_COOKIE_BYTES]>::try_from(server) {
            let [1, 0, 0, 0, a, b, c, d, ..] = *server else {
                return CookieStatus::Unproven(made(now));
            };
            let time = u32::from_be_bytes([a, b, c, d]);
            let age = now.wrapping_sub(time);
            // Not compared in constant time: timing reveals too little of the 64-bit hash within
            // its validity of an hour.
            let ours = *server == self.sign(client, time, from);
            if ours && (age <= LIFETIME_SECS || age.wrapping_neg() <= MAX_CLOCK_SKEW_SECS) {
                let young = age <= RENEWAL_AGE_SECS || age.wrapping_neg() <= MAX_CLOCK_SKEW_SECS;
                return CookieStatus::Proven(made(if young { time } else { now }));
            }
        }
        CookieStatus::Unproven(made(now))
    }

    fn sign(
        &self,
        client: &[u8; CLIENT_COOKIE_BYTES],
        time: u32,
        from: IpAddr,
    ) -> [u8; SERVER_COOKIE_BYTES] {
        let mut cookie = [0; SERVER_COOKIE_BYTES];
        cookie[0] = 1;
        cookie[4..8].copy_from_slice(&time.to_be_bytes());
        let mut hasher = SipHasher24::new_with_keys(self.key.0, self.key.1);
        hasher.write(client);
        hasher.write(&cookie[..8]);
        match from.to_canonical() {
            IpAddr::V4(v4) => hasher.write(&v4.octets()),
            IpAddr::V6(v6) => hasher.write(&v6.octets()),
        }
        cookie[8..].copy_from_slice(&hasher.finish().to_le_bytes());
        cookie
    }
}

fn option(
    client: &[u8; CLIENT_COOKIE_BYTES],
    server: &[u8; SERVER_COOKIE_BYTES],
) -> [u8; OPTION_BYTES] {
    let mut option = [0; OPTION_BYTES];
    option[..2].copy_from_slice(&OPTION.to_be_bytes());
    option[3] = (CLIENT_COOKIE_BYTES + SERVER_COOKIE_BYTES) as u8;
    option[4..4 + CLIENT_COOKIE_BYTES].copy_from_slice(client);
    option[4 + CLIENT_COOKIE_BYTES..].copy_from_slice(server);
    option
}

/// The first cookie in a query's options.
fn find(mut options: &[u8]) -> Option<&[u8]> {
    while let Some((&[a, b, c, d], rest)) = options.split_first_chunk::<4>() {
        let (value, after) = rest.split_at_checked(usize::from(u16::from_be_bytes([c, d])))?;
        if u16::from_be_bytes([a, b]) == OPTION {
            return Some(value);
        }
        options = after;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        (0..text.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
            .collect()
    }

    fn signer(secret: &str) -> CookieSigner {
        let secret = hex(secret);
        let half = |at: usize| u64::from_le_bytes(secret[at..at + 8].try_into().unwrap());
        CookieSigner::new((half(0), half(8)))
    }

    fn cookie_option(cookie: &str) -> Vec<u8> {
        let cookie = hex(cookie);
        [
            &[0, 3, 0, 1, 7, 0, 10, 0, u8::try_from(cookie.len()).unwrap()][..],
            &cookie,
        ]
        .concat()
    }

    const SECRET: &str = "e5e973e5a6b2a43f48e7dc849e37bfcf";

    /// Test vectors of RFC 9018, A.1 and A.2: servers with the same secret make the same cookies.
    #[test]
    fn cookies_match_the_test_vectors() {
        let signer = signer(SECRET);
        let from = "198.51.100.100".parse().unwrap();
        let made = hex("000a00182464c4abcf10c957010000005cf79f111f8130c3eee29480");
        assert_eq!(
            signer.verify(&cookie_option("2464c4abcf10c957"), from, 0x5cf7_9f11),
            CookieStatus::Unproven(made.try_into().unwrap())
        );
        let options = cookie_option("2464c4abcf10c957010000005cf79f111f8130c3eee29480");
        let CookieStatus::Proven(renewed) = signer.verify(&options, from, 0x5cf7_9f11 + 1801)
        else {
            panic!("not known again")
        };
        assert_eq!(renewed[4..12], hex("2464c4abcf10c957"));
        assert_eq!(
            renewed[16..20],
            (0x5cf7_9f11_u32 + 1801).to_be_bytes(),
            "renewed after half an hour"
        );
    }

    #[test]
    fn only_a_recent_cookie_for_this_address_is_proof() {
        let signer = signer(SECRET);
        let now = 1_000_000;
        let from = "192.0.2.1".parse().unwrap();
        let CookieStatus::Unproven(made) =
            signer.verify(&cookie_option("0102030405060708"), from, now)
        else {
            panic!()
        };
        let proven = |options: &[u8], from: &str, now: u32| {
            matches!(
                signer.verify(options, from.parse().unwrap(), now),
                CookieStatus::Proven(_)
            )
        };
        assert!(proven(&made, "192.0.2.1", now) && proven(&made, "::ffff:192.0.2.1", now + 3600));
        assert!(
            proven(&made, "192.0.2.1", now - 300),
            "a clock that was set back a little"
        );
        assert!(!proven(&made, "192.0.2.2", now), "of another");
        assert!(!proven(&made, "192.0.2.1", now + 3601) && !proven(&made, "192.0.2.1", now - 301));
        for at in 4..OPTION_BYTES {
            let mut other = made;
            other[at] ^= 1;
            assert!(!proven(&other, "192.0.2.1", now), "byte {at}");
        }
        let other = CookieSigner::new((1, 2));
        assert!(
            matches!(other.verify(&made, from, now), CookieStatus::Unproven(_)),
            "of before a restart"
        );
    }

    #[test]
    fn malformed_and_foreign_cookies() {
        let signer = signer(SECRET);
        let look = |options: &[u8]| signer.verify(options, [192, 0, 2, 1].into(), 1);
        for bad in [0, 7, 9, 15, 41] {
            assert_eq!(
                look(&cookie_option(&"00".repeat(bad))),
                CookieStatus::Malformed,
                "{bad}"
            );
        }
        for strange in [16, 24, 40] {
            assert!(
                matches!(
                    look(&cookie_option(&"00".repeat(strange))),
                    CookieStatus::Unproven(_)
                ),
                "{strange}"
            );
        }
        for none in [&[][..], &[0, 10], &[0, 10, 0, 9, 1], &[0, 3, 0, 0]] {
            assert_eq!(look(none), CookieStatus::Absent, "{none:?}");
        }
    }
}
