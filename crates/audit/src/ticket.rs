//! Signed tickets, each of which authorizes one execution of a tool call.
//!
//! The node that returns the verdict signs the ticket, and anyone with the cluster's public keys
//! can verify it. A valid signature proves only the ticket's origin. Only the cluster knows whether
//! the ticket can still be redeemed.
//!
//! Section 21 of `docs/internals/specification.md` defines the format.

use haltgate_decision::{Digest, SessionId, Timestamp, ToolName};

use crate::canonical_encoding::push_with_length;
use crate::crypto::keyring::KeyRing;
use crate::crypto::signer::Signer;
use crate::error::Error;

/// The domain separator for ticket signatures.
const LABEL: &[u8] = b"haltgate ticket v1\n";
const SIGNATURE_BYTES: usize = 64;
/// The maximum size of an encoded ticket. Larger inputs are rejected without being parsed.
const TICKET_BYTES_MAX: usize = 4_096;

/// A single-use authorization to execute one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The ticket's ID.
    pub id: String,
    /// The chain ID of the cluster that allowed the call.
    pub chain_id: String,
    /// The session that made the call.
    pub session: SessionId,
    /// The call's number within the session.
    pub call_number: u64,
    /// The tool that may be called.
    pub tool: ToolName,
    /// The digest of the call's canonical parameters.
    pub digest: Option<Digest>,
    /// The digest of the guards that allowed the call.
    pub policy_digest: Digest,
    /// The time at which the ticket was issued.
    pub issued_at: Timestamp,
    /// The time at which the ticket expires.
    pub expires_at: Timestamp,
    /// The digest of the call's proposal.
    pub proposal: Option<Digest>,
}

impl Ticket {
    /// Encodes the ticket and signs it with a node's key.
    pub fn sign(&self, signer: &Signer) -> Vec<u8> {
        let fields: [&[u8]; 10] = [
            self.id.as_bytes(),
            self.chain_id.as_bytes(),
            self.session.as_str().as_bytes(),
            &self.call_number.to_be_bytes(),
            self.tool.as_str().as_bytes(),
            self.digest
                .as_ref()
                .map_or(&[], |digest| digest.as_bytes().as_slice()),
            self.policy_digest.as_bytes(),
            &self.issued_at.nanos().to_be_bytes(),
            &self.expires_at.nanos().to_be_bytes(),
            signer.key_id().as_bytes(),
        ];
        let mut bytes = LABEL.to_vec();
        for field in fields {
            push_with_length(&mut bytes, field);
        }
        if let Some(proposal) = &self.proposal {
            push_with_length(&mut bytes, proposal.as_bytes());
        }
        let signature = signer.sign(&bytes);
        bytes.extend_from_slice(&signature);
        bytes
    }

    /// Decodes a ticket and verifies that one of `keys` signed it. This does not check whether the
    /// ticket has expired, has been redeemed or was invalidated by a halt.
    pub fn verify(bytes: &[u8], keys: &KeyRing) -> Result<Ticket, Error> {
        if bytes.len() > TICKET_BYTES_MAX {
            return Err(Error::TicketMalformed);
        }
        let (signed, signature) = bytes
            .split_last_chunk::<SIGNATURE_BYTES>()
            .ok_or(Error::TicketMalformed)?;
        let (ticket, key_id) = Self::decode(signed).ok_or(Error::TicketMalformed)?;
        // Retired keys are rejected. Tickets are valid for only seconds, so a rotation affects few
        // of them.
        if !keys.signing(key_id, u64::MAX)?.verifies(signed, signature) {
            return Err(Error::TicketSignature);
        }
        Ok(ticket)
    }

    /// Decodes the signed part of a ticket, and returns it with the ID of the signing key.
    fn decode(bytes: &[u8]) -> Option<(Ticket, &str)> {
        let mut reader = FieldReader(bytes.strip_prefix(LABEL)?);
        let mut ticket = Ticket {
            id: reader.text()?.to_owned(),
            chain_id: reader.text()?.to_owned(),
            session: SessionId::parse(reader.text()?).ok()?,
            call_number: reader.number()?,
            tool: ToolName::parse(reader.text()?).ok()?,
            digest: match reader.bytes()? {
                [] => None,
                bytes => Some(Digest::from_slice(bytes)?),
            },
            policy_digest: Digest::from_slice(reader.bytes()?)?,
            issued_at: Timestamp::from_nanos(reader.number()?),
            expires_at: Timestamp::from_nanos(reader.number()?),
            proposal: None,
        };
        let key_id = reader.text()?;
        if !reader.0.is_empty() {
            ticket.proposal = Some(Digest::from_slice(reader.bytes()?)?);
        }
        reader.0.is_empty().then_some((ticket, key_id))
    }
}

/// Reads length-prefixed fields from the remaining bytes.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk::<4>()?;
        let (field, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        self.0 = rest;
        Some(field)
    }

    fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    fn number(&mut self) -> Option<u64> {
        self.bytes()?.try_into().ok().map(u64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{Digest, SessionId, Timestamp, ToolName};

    use super::Ticket;
    use crate::crypto::keyring::KeyRing;
    use crate::crypto::signer::Signer;
    use crate::error::Error;

    fn ticket() -> Ticket {
        Ticket {
            id: "tkt_1".to_owned(),
            chain_id: "chain".to_owned(),
            session: SessionId::parse("ses_1").unwrap(),
            call_number: 7,
            tool: ToolName::parse("pay").unwrap(),
            digest: Some(Digest::sha256(b"{}")),
            policy_digest: Digest::sha256(b"guard"),
            issued_at: Timestamp::from_nanos(1),
            expires_at: Timestamp::from_nanos(2),
            proposal: None,
        }
    }

    fn keys(signer: &Signer) -> KeyRing {
        let mut keys = KeyRing::default();
        keys.trust(signer.public(), "n1").unwrap();
        keys
    }

    #[test]
    fn ticket_round_trips_and_any_modification_is_detected() {
        let signer = Signer::from_seed(&[7; 32]);
        let keys = keys(&signer);
        for ticket in [
            ticket(),
            Ticket {
                digest: None,
                proposal: Some(Digest::sha256(b"proposal")),
                ..ticket()
            },
        ] {
            let bytes = ticket.sign(&signer);
            assert_eq!(Ticket::verify(&bytes, &keys).unwrap(), ticket);
            for index in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[index] ^= 1;
                assert!(Ticket::verify(&changed, &keys).is_err(), "byte {index}");
            }
            for length in 0..bytes.len() {
                assert!(Ticket::verify(&bytes[..length], &keys).is_err(), "{length} bytes");
            }
        }
    }

    #[test]
    fn ticket_from_an_unknown_key_is_rejected() {
        let bytes = ticket().sign(&Signer::from_seed(&[8; 32]));
        let keys = keys(&Signer::from_seed(&[7; 32]));
        assert!(matches!(
            Ticket::verify(&bytes, &keys),
            Err(Error::UnknownKey { .. })
        ));
    }
}
