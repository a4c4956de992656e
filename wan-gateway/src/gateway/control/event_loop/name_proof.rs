//! The proof of our datacenter's name: a signed statement of its identity that other gateways can
//! forward.

use std::time::Instant;

use causeway_proto::federation::v1::{GatewayRecord, SignedRecord};
use prost::Message;

use crate::directory::MAX_CLAIM_BYTES;
use crate::federation::identity::{self, Answers};
use crate::federation::signed_record::RecordSigner;

/// What our proof states besides the name and the identity.
#[derive(Debug, Default)]
pub(super) struct NameProof {
    /// Questions of others that we sign while our name is disputed.
    answers: Answers,
    /// Expiry of the last proof that was sent, and the answers in it.
    last_sent: (u64, Vec<u32>),
}

impl NameProof {
    /// Sets the questions that the next proofs answer.
    pub(super) fn answer(&mut self, now: Instant, questions: Vec<u32>) {
        self.answers.update(now, questions);
    }

    /// Whether a proof signed at `time_ms` differs from the last one that was sent. If so, it
    /// counts as sent.
    pub(super) fn take_renewal(&mut self, time_ms: u64) -> bool {
        let current = (
            identity::proven_until(time_ms / 1000),
            self.answers.current().to_vec(),
        );
        let is_due = self.last_sent != current;
        self.last_sent = current;
        is_due
    }

    /// Signs the name and the identity in our record. Returns `None` if there is no identity yet,
    /// or if signing fails.
    pub(super) fn sign(
        &self,
        own: &GatewayRecord,
        time_ms: u64,
        signer: &mut RecordSigner,
    ) -> Option<SignedRecord> {
        if own.identity.is_empty() {
            return None;
        }

        let name = GatewayRecord {
            datacenter: own.datacenter.clone(),
            gateway: own.gateway.clone(),
            identity: own.identity.clone(),
            until: identity::proven_until(time_ms / 1000),
            ..GatewayRecord::default()
        };
        // Any other record shows the length of our signatures, and this one is needed anyway.
        let sample = signer.sign(own)?;
        signer.sign(&with_answers(name, self.answers.current(), &sample))
    }
}

/// Whether a proof is short enough for a claim, which also holds a number.
pub(super) fn fits_into_claim(proof: &SignedRecord) -> bool {
    proof.encoded_len() + 16 <= MAX_CLAIM_BYTES
}

/// Adds as many answers to a record as fit into a claim, from the first one on. `sample` is another
/// record signed with the same key.
fn with_answers(name: GatewayRecord, answers: &[u32], sample: &SignedRecord) -> GatewayRecord {
    let mut record = GatewayRecord {
        answers: answers.to_vec(),
        ..name
    };
    // ECDSA signatures vary by a few bytes.
    let signature = vec![0; sample.signature.len() + 4];
    let mut proof = SignedRecord {
        record: record.encode_to_vec(),
        signature,
        ..sample.clone()
    };
    while !fits_into_claim(&proof) && record.answers.pop().is_some() {
        proof.record = record.encode_to_vec();
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_questions_are_answered_as_a_signature_leaves_room_for() {
        let name = GatewayRecord {
            datacenter: "frankfurt-1".into(),
            gateway: "gateway-1.frankfurt.example".into(),
            identity: "0123456789abcdef0123456789abcdef".into(),
            until: 1_800_000_000,
            ..GatewayRecord::default()
        };
        let questions: Vec<u32> = (0..32).map(|n| u32::MAX - n).collect();

        // Signatures of a P-256 key, and of RSA keys with 2048 and 4096 bits.
        let [all, some, none] = [72, 256, 512].map(|length| {
            let signed = SignedRecord {
                record: vec![0; 900],
                certificate: vec![0; 32],
                scheme: 0x0804,
                signature: vec![0; length],
            };
            let record = with_answers(name.clone(), &questions, &signed);
            assert!(
                fits_into_claim(&SignedRecord {
                    record: record.encode_to_vec(),
                    ..signed
                }) || record == name
            );
            record.answers
        });

        assert_eq!((all.as_slice(), none.len()), (questions.as_slice(), 0));
        assert!(
            (16..32).contains(&some.len()) && questions.starts_with(&some),
            "{some:?}"
        );
    }
}
