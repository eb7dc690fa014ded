//! A certificate authority (CA) for the brokers, name servers and operators of one cluster.
//!
//! It is a certificate and a key in two files, and nothing else: whoever has the key can make certificates for anybody.

use std::time::Duration;
use std::time::SystemTime;

use rcgen::BasicConstraints;
use rcgen::CertificateParams;
use rcgen::DistinguishedName;
use rcgen::DnType;
use rcgen::ExtendedKeyUsagePurpose;
use rcgen::IsCa;
use rcgen::Issuer;
use rcgen::KeyPair;
use rcgen::KeyUsagePurpose;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::tls::NODE_NAME;
use crate::tls::TlsError;

const NAME: &str = "RaftMQ CA";
const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_LASTS: Duration = DAY.saturating_mul(3650);
/// How long a certificate is good for.
const CERTIFICATE_LASTS: Duration = DAY.saturating_mul(365);
/// Clocks may differ.
const BEGAN_BEFORE: Duration = DAY;

/// Makes certificates.
pub struct Authority(Issuer<'static, KeyPair>);

/// Two PEM files.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

impl Authority {
    /// A new one.
    ///
    /// # Errors
    /// No randomness.
    pub fn new() -> Result<Self, TlsError> {
        Ok(Self::with_key(KeyPair::generate()?))
    }

    /// One that was made before, by the PEM file with its key.
    ///
    /// # Errors
    /// It is no such file.
    pub fn from_key(pem: &str) -> Result<Self, TlsError> {
        Ok(Self::with_key(KeyPair::from_pem(pem)?))
    }

    fn with_key(key: KeyPair) -> Self {
        Self(Issuer::new(own_params(), key))
    }

    /// The certificate that others must know, and the key.
    ///
    /// # Errors
    /// No randomness.
    pub fn own(&self) -> Result<Issued, TlsError> {
        let certificate = own_params().self_signed(self.0.key())?.pem();
        Ok(Issued { certificate, key: self.0.key().serialize_pem() })
    }

    /// Whether one of the certificates in this PEM file is for its key.
    pub fn is_in(&self, pem: &str) -> bool {
        let key = self.0.key().public_key_raw();
        let certificates =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        certificates.is_ok_and(|all| {
            all.iter().any(|certificate| certificate.windows(key.len()).any(|part| part == key))
        })
    }

    /// For a broker or name server that clients know by `names`: hosts or IP addresses.
    ///
    /// # Errors
    /// A name that is not valid in a certificate.
    pub fn node(&self, names: &[String]) -> Result<Issued, TlsError> {
        let mut params = CertificateParams::new([&[NODE_NAME.to_owned()], names].concat())?;
        name(&mut params, NODE_NAME, CERTIFICATE_LASTS);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    /// For a person or a program that runs operators' commands.
    ///
    /// # Errors
    /// No randomness.
    pub fn operator(&self, operator: &str) -> Result<Issued, TlsError> {
        let mut params = CertificateParams::default();
        name(&mut params, operator, CERTIFICATE_LASTS);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    fn issue(&self, mut params: CertificateParams) -> Result<Issued, TlsError> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.0)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem() })
    }
}

/// Of the certificate of the CA itself.
fn own_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    name(&mut params, NAME, AUTHORITY_LASTS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn name(params: &mut CertificateParams, name: &str, lasts: Duration) {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now();
    params.not_before = (now - BEGAN_BEFORE).into();
    params.not_after = (now + lasts).into();
}
