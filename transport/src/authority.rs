//! A certificate authority (CA) for the brokers, name servers and operators of one cluster.
//!
//! The CA consists only of a certificate file and a key file. Access to the key is sufficient to
//! issue a certificate for any identity.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::role::{BROKER_NAME, NAME_SERVER_NAME, NODE_NAME, Role};
use crate::tls::TlsError;

const NAME: &str = "RaftMQ CA";
const DAY: Duration = Duration::from_secs(86_400);
const CA_VALIDITY: Duration = DAY.saturating_mul(3650);
/// The validity period of server and operator certificates.
const CERTIFICATE_VALIDITY: Duration = DAY.saturating_mul(365);
/// The time by which `not_before` is backdated to tolerate clock skew.
const BACKDATE: Duration = DAY;

/// A certificate authority that issues broker, name server and operator certificates.
pub struct Authority(Issuer<'static, KeyPair>);

/// A certificate and its private key.
pub struct IssuedCertificate {
    /// The PEM-encoded certificate.
    pub certificate: String,
    /// The PEM-encoded private key.
    pub key: String,
}

impl Authority {
    /// Creates a CA with a newly generated key.
    ///
    /// # Errors
    /// Returns [`TlsError::Generate`] if the system's random number generator fails.
    pub fn new() -> Result<Self, TlsError> {
        Ok(Self::with_key(generate_key()?))
    }

    /// Loads an existing CA from its PEM-encoded private key.
    ///
    /// # Errors
    /// Returns [`TlsError::Generate`] if `pem` does not contain a valid key.
    pub fn from_key(pem: &str) -> Result<Self, TlsError> {
        Ok(Self::with_key(KeyPair::from_pem(pem)?))
    }

    fn with_key(key: KeyPair) -> Self {
        Self(Issuer::new(root_params(), key))
    }

    /// Returns the CA's self-signed root certificate, which all nodes and operators must trust, and
    /// its key.
    ///
    /// # Errors
    /// Returns [`TlsError::Generate`] if the system's random number generator fails.
    pub fn root_certificate(&self) -> Result<IssuedCertificate, TlsError> {
        let certificate = root_params().self_signed(self.0.key())?.pem();
        Ok(IssuedCertificate { certificate, key: self.0.key().serialize_pem() })
    }

    /// Returns whether any certificate in `pem` contains this CA's public key.
    pub fn is_in_bundle(&self, pem: &str) -> bool {
        let key = self.0.key().public_key_raw();
        let certificates =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        certificates.is_ok_and(|all| {
            all.iter().any(|certificate| certificate.windows(key.len()).any(|part| part == key))
        })
    }

    /// Issues a certificate for a broker. `names` are the host names and IP addresses that clients
    /// connect to.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a name is not valid in a certificate, or marks another role.
    pub fn issue_broker(&self, names: &[String]) -> Result<IssuedCertificate, TlsError> {
        reject_name(names, NAME_SERVER_NAME, Role::NameServer)?;
        self.issue_server(BROKER_NAME, names)
    }

    /// Issues a certificate for a name server. `names` are the host names and IP addresses that
    /// clients connect to.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a name is not valid in a certificate, or marks another role.
    pub fn issue_name_server(&self, names: &[String]) -> Result<IssuedCertificate, TlsError> {
        reject_name(names, BROKER_NAME, Role::Broker)?;
        self.issue_server(NAME_SERVER_NAME, names)
    }

    fn issue_server(
        &self,
        role_name: &str,
        names: &[String],
    ) -> Result<IssuedCertificate, TlsError> {
        let fixed_names = [NODE_NAME, role_name].map(str::to_owned);
        let mut params = CertificateParams::new([&fixed_names, names].concat())?;
        set_subject_and_validity(&mut params, role_name, CERTIFICATE_VALIDITY);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    /// Issues a client certificate for a person or program that runs admin commands.
    /// `name` becomes the common name.
    ///
    /// # Errors
    /// Returns [`TlsError::Generate`] if the system's random number generator fails.
    pub fn issue_operator(&self, name: &str) -> Result<IssuedCertificate, TlsError> {
        let mut params = CertificateParams::default();
        set_subject_and_validity(&mut params, name, CERTIFICATE_VALIDITY);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    fn issue(&self, mut params: CertificateParams) -> Result<IssuedCertificate, TlsError> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        let certificate = params.signed_by(&key, &self.0)?.pem();
        Ok(IssuedCertificate { certificate, key: key.serialize_pem() })
    }
}

/// Generates a P-256 key. The default of rcgen is P-384, which makes handshakes much slower in ring.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Fails if `names` contains `reserved`, which marks the certificates of `role`.
fn reject_name(names: &[String], reserved: &str, role: Role) -> Result<(), TlsError> {
    match names.iter().find(|name| name.eq_ignore_ascii_case(reserved)) {
        Some(name) => Err(TlsError::ReservedName { name: name.clone(), role }),
        None => Ok(()),
    }
}

/// Returns the parameters of the CA's root certificate.
fn root_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    set_subject_and_validity(&mut params, NAME, CA_VALIDITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn set_subject_and_validity(params: &mut CertificateParams, name: &str, validity: Duration) {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now();
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + validity).into();
}
