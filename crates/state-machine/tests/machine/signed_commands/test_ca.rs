//! A test CA, and users who sign commands with the certificates that it issues.

use haltgate_audit::signed_command::{Signature, Statement, TrustStore};
use haltgate_decision::Timestamp;
use haltgate_state_machine::Command;
use rcgen::{
    BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType, SigningKey as _, date_time_ymd,
};

/// A self-signed certificate authority (CA).
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub certificate: Vec<u8>,
}

/// A user's private key and DER-encoded certificate.
pub struct User {
    key: KeyPair,
    pub certificate: Vec<u8>,
}

impl Authority {
    pub fn new() -> Self {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().der().to_vec();
        let issuer = Issuer::new(params, key);
        Self { issuer, certificate }
    }

    /// Issues a certificate for the identity `name`. It is valid during 1970, because the clock in
    /// these tests starts at the Unix epoch.
    pub fn issue(&self, name: &str) -> User {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(1971, 1, 1));
        params.subject_alt_names = vec![SanType::URI(format!("spiffe://test/{name}").try_into().unwrap())];
        let certificate = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        User { key, certificate }
    }

    /// Returns a trust store that contains only this CA and requires signatures.
    pub fn trust_store(&self) -> TrustStore {
        TrustStore {
            trust_domain: "test".into(),
            certificates: vec![self.certificate.clone().into()],
            required: true,
            signing_exempt: Vec::new(),
        }
    }
}

/// Returns the statement that a user signs to authorize `command` on `cluster`. `at` is the signing
/// time in nanoseconds since the Unix epoch.
pub fn statement(command: &Command, cluster: &str, at: u64) -> Statement {
    Statement {
        cluster: cluster.into(),
        by: command.by().unwrap().name.clone(),
        at: Timestamp::from_nanos(at),
        command: haltgate_state_machine::signed_command::from_command(command).unwrap(),
    }
}

impl User {
    /// Signs the command with this user's key, regardless of the principal that the command names.
    pub fn sign(&self, mut command: Command, cluster: &str, at: u64) -> Command {
        let statement = statement(&command, cluster, at);
        command.by_mut().unwrap().signature = Some(Box::new(Signature {
            at: statement.at,
            bytes: self.key.sign(statement.to_string().as_bytes()).unwrap(),
            certificates: vec![self.certificate.clone().into()],
        }));
        command
    }
}
