//! TLS configuration for a process's ports and for its connections to other servers.
//!
//! Certificate files are reloaded when they change. New connections use the new certificates, and
//! existing connections stay open.
//!
//! If a certificate authority (CA) is configured, brokers, name servers and operators authenticate
//! each other with the certificates that it issued, and a port can require a minimum [`Role`]. The
//! `authority` module issues these certificates.
//!
//! Every configuration selects the `ring` provider explicitly, so that no other crate can change
//! the cryptography through feature unification or a process-wide default.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use tokio_rustls::rustls;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tracing::{error, info};
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

use crate::role::{NODE_NAME, Role, role_from_chain};
use crate::{connect, trial};

/// The interval at which certificate files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// The server certificates of this process, if they were loaded from files.
static PROCESS_CERTIFICATES: RwLock<Option<Certificates>> = RwLock::new(None);

/// The TLS files for outbound connections, if this process is an admin command.
static OPERATOR: OnceLock<OperatorTls> = OnceLock::new();

/// The TLS mode of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tls {
    /// TLS is disabled, and only plaintext is accepted.
    Off,
    /// A self-signed certificate is generated at startup. The official Java and Go clients accept
    /// it without configuration.
    SelfSigned,
    /// The certificates are loaded from PEM files.
    Files {
        /// The certificate chain, starting with the server's certificate.
        certificate: PathBuf,
        /// The private key: PKCS#8, PKCS#1 or SEC1.
        key: PathBuf,
        /// The certificate of the CA that issues the certificates of other servers and operators.
        /// `None` disables mutual TLS.
        ca: Option<PathBuf>,
    },
}

/// The policy for connections that do not use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plaintext {
    /// Clients, servers and operators may use plaintext. This is the default without a CA, and also
    /// allows a rolling migration to TLS.
    All,
    /// Only clients may use plaintext.
    Clients,
    /// All connections must use TLS.
    None,
}

/// A shared handle to a server's current certificates, which reflects reloads.
#[derive(Clone)]
pub struct Certificates(Arc<Inner>);

struct Inner {
    tls: Tls,
    /// The role that this server's certificate must have if a CA is configured.
    role: Role,
    plaintext: Plaintext,
    configs: RwLock<TlsConfigs>,
}

/// The rustls configurations that are built from the certificate files.
struct TlsConfigs {
    /// The contents of the chain, key and CA files, used to detect changes.
    files: Vec<Vec<u8>>,
    /// The configuration for ports that do not request a client certificate.
    clients: Arc<ServerConfig>,
    mutual: Option<MutualTls>,
}

/// The mutual TLS configurations for connections inside the cluster.
struct MutualTls {
    /// The configuration for ports that request a client certificate but do not require one.
    optional_auth: Arc<ServerConfig>,
    /// The configuration for ports that require a client certificate.
    required_auth: Arc<ServerConfig>,
    outbound: Arc<ClientConfig>,
    /// Whether the chain had expired when it was loaded. It then still serves clients that do not verify it.
    has_expired: bool,
}

impl Tls {
    /// Loads the certificates for [`crate::Listener::bind`], or returns `None` if TLS is off.
    /// `role` is the role of this server, and `names` are the subject names of a self-signed
    /// certificate.
    ///
    /// Certificates from files are reloaded periodically, and this process also presents them to
    /// other servers. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file cannot be read, a certificate cannot be generated or used,
    /// or a CA is configured and the certificate does not have `role`.
    pub fn load(
        &self,
        role: Role,
        names: &[String],
        plaintext: Option<Plaintext>,
    ) -> Result<Option<Certificates>, TlsError> {
        let configs = match self {
            Tls::Off => return Ok(None),
            Tls::SelfSigned => {
                let (certificate, key) = self_signed(names)?;
                let clients = WebPkiClientVerifier::no_client_auth();
                let clients = server_config(vec![certificate], &key, clients)?;
                TlsConfigs { files: Vec::new(), clients, mutual: None }
            }
            Tls::Files { certificate, key, ca } => {
                TlsConfigs::new(role, certificate, key, ca, read_files(certificate, key, ca)?)?
            }
        };
        let default = if configs.mutual.is_some() { Plaintext::Clients } else { Plaintext::All };
        let certificates = Certificates(Arc::new(Inner {
            tls: self.clone(),
            role,
            plaintext: plaintext.unwrap_or(default),
            configs: RwLock::new(configs),
        }));
        if matches!(self, Tls::Files { .. }) {
            certificates.activate();
            *PROCESS_CERTIFICATES.write() = Some(certificates.clone());
            tokio::spawn(reload_periodically(Arc::downgrade(&certificates.0)));
        }
        Ok(Some(certificates))
    }

    /// Validates the current contents of the certificate files for a server with `role`, without
    /// applying them.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file cannot be read or its contents cannot be used.
    pub fn check(&self, role: Role) -> Result<(), TlsError> {
        let Tls::Files { certificate, key, ca } = self else { return Ok(()) };
        TlsConfigs::new(role, certificate, key, ca, read_files(certificate, key, ca)?).map(drop)
    }
}

/// Returns the server certificates of this process, if they were loaded from files.
pub(crate) fn process_certificates() -> Option<Certificates> {
    PROCESS_CERTIFICATES.read().clone()
}

/// Reloads the certificate files of this process, if it has any.
pub fn reload() {
    if let Some(certificates) = process_certificates() {
        certificates.reload();
    }
    if let Some(Err(error)) = OPERATOR.get().map(OperatorTls::activate) {
        error!(%error, "failed to reload certificates; keeping the old ones");
    }
}

/// Returns the certificate file of this process that expires first, and its expiry as Unix time in
/// milliseconds. Returns `None` if the process uses no certificate files.
pub fn earliest_certificate_expiry() -> Option<(PathBuf, u64)> {
    let (path, expiry) =
        process_certificates()?.expiries().into_iter().min_by_key(|(_, expiry)| *expiry)?;
    Some((path, u64::try_from(expiry).unwrap_or(0) * 1000))
}

/// Reloads the certificate files periodically, until the last `Certificates` handle is dropped.
async fn reload_periodically(certificates: Weak<Inner>) {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let Some(inner) = certificates.upgrade() else { return };
        Certificates(inner).reload();
    }
}

impl Certificates {
    /// Reloads the certificate files. Keeps the previous certificates if the new contents are
    /// invalid, for example because a new key was written before its certificate.
    pub fn reload(&self) {
        let Tls::Files { certificate, key, ca } = &self.0.tls else { return };
        let reloaded = read_files(certificate, key, ca).and_then(|files| {
            let current = self.0.configs.read();
            if current.files == files {
                return Ok(None);
            }
            let new = TlsConfigs::new(self.0.role, certificate, key, ca, files)?;
            if new.has_expired() && !current.has_expired() {
                return Err(TlsError::Expired(certificate.clone()));
            }
            Ok(Some(new))
        });
        match reloaded {
            Ok(None) => (),
            Ok(Some(configs)) => {
                *self.0.configs.write() = configs;
                self.activate();
                info!(certificate = %certificate.display(), "reloaded the certificates");
            }
            Err(error) => error!(%error, "failed to reload certificates; keeping the old ones"),
        }
    }

    /// Returns the earliest certificate expiry in each file, as Unix time in seconds.
    fn expiries(&self) -> Vec<(PathBuf, i64)> {
        let Tls::Files { certificate, ca, .. } = &self.0.tls else { return Vec::new() };
        let configs = self.0.configs.read();
        let files = [Some(certificate), None, ca.as_ref()].into_iter().zip(&configs.files);
        files.filter_map(|(path, file)| Some((path?.clone(), earliest_expiry(file)?))).collect()
    }

    fn activate(&self) {
        self.expiries().iter().for_each(|(path, expiry)| record_expiry(path, *expiry));
        if let Some(mutual) = &self.0.configs.read().mutual {
            connect::use_tls(mutual.outbound.clone(), self.trusts_all());
        }
    }

    /// Returns the current configuration for a port that requires `role`. `None` denotes a client
    /// port, which requests no certificate.
    pub(crate) fn server_config(&self, role: Option<Role>) -> Arc<ServerConfig> {
        let configs = self.0.configs.read();
        match (&configs.mutual, role) {
            (None, _) | (_, None) => configs.clients.clone(),
            (Some(mutual), Some(Role::Anonymous)) => mutual.optional_auth.clone(),
            (Some(mutual), Some(_)) => mutual.required_auth.clone(),
        }
    }

    /// Returns the current configuration for an HTTP/1 port.
    pub(crate) fn http1_server_config(&self) -> Arc<ServerConfig> {
        let mut config = ServerConfig::clone(&self.0.configs.read().clients);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Arc::new(config)
    }

    /// Returns whether a port that requires `role` accepts plaintext connections.
    pub(crate) fn allow_plaintext(&self, role: Option<Role>) -> bool {
        let is_for_clients = role.is_none_or(|role| role == Role::Anonymous);
        match self.0.plaintext {
            Plaintext::All => true,
            Plaintext::Clients => is_for_clients,
            Plaintext::None => false,
        }
    }

    /// Returns whether every connection is trusted, with or without a certificate.
    pub(crate) fn trusts_all(&self) -> bool {
        self.0.plaintext == Plaintext::All
    }
}

/// An error from loading, generating or validating a certificate.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing, unreadable or not PEM.
    #[error("failed to read {what} from {path}: {source}; expected a PEM file")]
    Read {
        /// The kind of file: `the certificate chain`, `the private key` or `the CA certificate`.
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: pem::Error,
    },
    /// A certificate could not be generated, for example because a name is not ASCII.
    #[error("failed to generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// The certificate does not match the key, or rustls does not support its type.
    #[error("invalid certificate or key: {0}")]
    Unusable(#[from] rustls::Error),
    /// A handshake with a client fails, whichever CA it trusts.
    #[error(
        "clients would reject the certificate {path} ({source}): it must be valid now, and allow \
         server authentication",
        path = .path.display()
    )]
    Unfit {
        /// The path of the certificate.
        path: PathBuf,
        /// The error of the handshake.
        source: rustls::Error,
    },
    /// A handshake between two servers with this certificate fails.
    #[error(
        "other servers would reject the certificate {path} ({source}): it must be valid now, be \
         issued by a CA in tls_ca with a supported algorithm (docs/guides/tls.md), have the name \
         {NODE_NAME}, be no CA itself, and allow both client and server authentication",
        path = .path.display()
    )]
    Untrusted {
        /// The path of the certificate.
        path: PathBuf,
        /// The error of the handshake.
        source: rustls::Error,
    },
    /// The private key needs a password.
    #[error(
        "the private key {} is encrypted; decrypt it with `openssl pkey -in OLD -out NEW`",
        .0.display()
    )]
    EncryptedKey(PathBuf),
    /// The certificate has another role than the server that loaded it.
    #[error(
        "the certificate {path} identifies {found}, but this server is {required}: its certificate \
         must have the name {name}, and the name of no other role; issue one with \
         `raftmq init-security`",
        path = .path.display(),
        name = .required.dns_name().unwrap_or_default()
    )]
    WrongRole {
        /// The path of the certificate.
        path: PathBuf,
        /// The role of the certificate.
        found: Role,
        /// The role of the server.
        required: Role,
    },
    /// A host name of a new certificate would give it a second role.
    #[error("the name {name} is reserved for the certificate of {role}; use another host name")]
    ReservedName {
        /// The host name.
        name: String,
        /// The role that the name marks.
        role: Role,
    },
    /// The reloaded certificate has expired, while the certificate in use is still valid.
    #[error("the certificate {} has expired", .0.display())]
    Expired(PathBuf),
}

const CHAIN: &str = "the certificate chain";
const KEY: &str = "the private key";
const CA: &str = "the CA certificate";

/// Returns the contents of the chain, key and optional CA files, in that order.
fn read_files(
    certificate: &Path,
    key: &Path,
    ca: &Option<PathBuf>,
) -> Result<Vec<Vec<u8>>, TlsError> {
    let files = [(CHAIN, certificate), (KEY, key)].into_iter();
    let files = files.chain(ca.iter().map(|ca| (CA, ca.as_path())));
    files.map(|(what, path)| read_file(what, path)).collect()
}

/// Reads a PEM file. The parser skips a section whose first line has anything before it, such as the byte order
/// mark or the unterminated last line of another file in a bundle.
fn read_file(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    let read = || {
        let mut bytes = Vec::new();
        raftmq_text::decode(BufReader::new(File::open(path)?))?.read_to_end(&mut bytes)?;
        io::Result::Ok(bytes)
    };
    let bytes = read().map_err(|error| read_error(what, path)(pem::Error::Io(error)))?;
    let text = String::from_utf8_lossy(&bytes).replace("-----BEGIN ", "\n-----BEGIN ");
    Ok(text.split(['\r', '\n']).flat_map(|line| [line.trim(), "\n"]).collect::<String>().into())
}

fn read_error(what: &'static str, path: &Path) -> impl FnOnce(pem::Error) -> TlsError {
    move |source| TlsError::Read { what, path: path.to_owned(), source }
}

fn parse_certificates(
    what: &'static str,
    path: &Path,
    file: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_slice_iter(file).collect::<Result<Vec<_>, _>>();
    let found = found
        .and_then(|found| if found.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(found) });
    found.map_err(read_error(what, path))
}

/// Parses the certificate chain and the private key from the contents that [`read_files`] returned.
fn chain_and_key(
    certificate: &Path,
    key: &Path,
    files: &[Vec<u8>],
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let chain = parse_certificates(CHAIN, certificate, &files[0])?;
    let text = String::from_utf8_lossy(&files[1]);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(TlsError::EncryptedKey(key.to_owned()));
    }
    Ok((chain, PrivateKeyDer::from_pem_slice(&files[1]).map_err(read_error(KEY, key))?))
}

fn root_certificates(path: &Path, file: &[u8]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(CA, path, file)? {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

impl TlsConfigs {
    fn new(
        role: Role,
        certificate: &Path,
        key: &Path,
        ca: &Option<PathBuf>,
        files: Vec<Vec<u8>>,
    ) -> Result<Self, TlsError> {
        let (chain, key) = chain_and_key(certificate, key, &files)?;
        let clients = server_config(chain.clone(), &key, WebPkiClientVerifier::no_client_auth())?;
        let roots = ca.as_ref().map(|ca| root_certificates(ca, &files[2])).transpose()?;
        let mutual = roots.map(|roots| MutualTls::new(role, certificate, chain, &key, roots));
        let mutual = mutual.transpose()?;
        trial::connect_client(&clients)
            .map_err(|source| TlsError::Unfit { path: certificate.to_owned(), source })?;
        Ok(Self { files, clients, mutual })
    }

    fn has_expired(&self) -> bool {
        has_expired(&self.files[0]) || self.mutual.as_ref().is_some_and(|mutual| mutual.has_expired)
    }
}

impl MutualTls {
    fn new(
        role: Role,
        certificate: &Path,
        chain: Vec<CertificateDer<'static>>,
        key: &PrivateKeyDer<'static>,
        roots: Arc<RootCertStore>,
    ) -> Result<Self, TlsError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let unusable = |error: rustls::server::VerifierBuilderError| {
            TlsError::Unusable(rustls::Error::General(error.to_string()))
        };
        let optional_auth = verifier.clone().allow_unauthenticated().build().map_err(unusable)?;
        let required_auth = verifier.build().map_err(unusable)?;
        let found = role_from_chain(Some(&chain));
        if found != role {
            let path = certificate.to_owned();
            return Err(TlsError::WrongRole { path, found, required: role });
        }
        let optional_auth = server_config(chain.clone(), key, optional_auth)?;
        let required_auth = server_config(chain.clone(), key, required_auth)?;
        let outbound = client_config(roots, Some((chain, key.clone_key())))?;
        let has_expired = trial::has_only_expired(&outbound, &required_auth)
            .map_err(|source| TlsError::Untrusted { path: certificate.to_owned(), source })?;
        Ok(Self { optional_auth, required_auth, outbound, has_expired })
    }
}

/// The TLS files with which an admin command connects to servers.
struct OperatorTls {
    ca: PathBuf,
    /// The paths of the client certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
    plaintext_fallback: bool,
}

impl OperatorTls {
    /// Reads the files and applies them to new outbound connections.
    fn activate(&self) -> Result<(), TlsError> {
        let roots = root_certificates(&self.ca, &read_file(CA, &self.ca)?)?;
        let identity = self.identity.as_ref().map(|(certificate, key)| {
            let files = read_files(certificate, key, &None)?;
            chain_and_key(certificate, key, &files)
        });
        connect::use_tls(client_config(roots, identity.transpose()?)?, self.plaintext_fallback);
        Ok(())
    }
}

/// Enables TLS for the outbound connections of an admin command. Servers must present a certificate
/// issued by the CA in the file `ca`. `identity` contains the paths of the client certificate and
/// its key.
///
/// The files are reloaded periodically, because a long-running command can outlive its certificate.
/// Must be called at most once, and within a tokio runtime.
///
/// # Errors
/// Returns a [`TlsError`] if a file cannot be read or its contents cannot be used.
pub fn init_operator_tls(
    ca: PathBuf,
    identity: Option<(PathBuf, PathBuf)>,
    plaintext: Option<Plaintext>,
) -> Result<(), TlsError> {
    let plaintext_fallback = plaintext == Some(Plaintext::All);
    OPERATOR.get_or_init(|| OperatorTls { ca, identity, plaintext_fallback }).activate()?;
    tokio::spawn(reload_operator_tls_periodically());
    Ok(())
}

async fn reload_operator_tls_periodically() {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        reload();
    }
}

#[expect(deprecated, reason = "ring has no post-quantum key exchange, but aws-lc builds slowly")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn self_signed(
    names: &[String],
) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), TlsError> {
    let generated = rcgen::generate_simple_self_signed(names)?;
    let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der())
        .map_err(|cause| rustls::Error::General(cause.to_owned()))?;
    Ok((generated.cert.into(), key))
}

fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: &PrivateKeyDer<'static>,
    client_verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(chain, key.clone_key())?;
    // gRPC clients require `h2` to be negotiated through ALPN.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

fn client_config(
    roots: Arc<RootCertStore>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain, key)?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

const EXPIRY: &str = "raftmq_certificate_expiry_seconds";

fn record_expiry(path: &Path, expiry: i64) {
    let file = path.display().to_string();
    metrics::gauge!(EXPIRY, "file" => file).set(expiry as f64);
}

/// Returns whether the leaf certificate, which is the first in `file`, has expired.
fn has_expired(file: &[u8]) -> bool {
    let leaf = CertificateDer::pem_slice_iter(file).map_while(Result::ok).next();
    let expiry = leaf.and_then(|certificate| yasna::parse_der(&certificate, read_expiry).ok());
    expiry.is_some_and(|expiry| u64::try_from(expiry).unwrap_or(0) < UnixTime::now().as_secs())
}

/// Returns the earliest expiry of the certificates in `file`, as Unix time in seconds.
fn earliest_expiry(file: &[u8]) -> Option<i64> {
    let certificates = CertificateDer::pem_slice_iter(file).map_while(Result::ok);
    certificates.filter_map(|certificate| yasna::parse_der(&certificate, read_expiry).ok()).min()
}

/// Parses the `notAfter` field of a certificate (RFC 5280, section 4.1) as Unix time in seconds.
pub(crate) fn read_expiry(certificate: BERReader<'_, '_>) -> ASN1Result<i64> {
    certificate.read_sequence(|parts| {
        let expiry = parts.next().read_sequence(|fields| {
            fields.read_optional(|reader| {
                reader.read_tagged(Tag::context(0), |version| version.read_der())
            })?;
            for _ in ["serial number", "algorithm", "issuer"] {
                fields.next().read_der()?;
            }
            let expiry = fields.next().read_sequence(|validity| {
                validity.next().read_der()?;
                let not_after = validity.next();
                Ok(match not_after.lookahead_tag()? {
                    TAG_UTCTIME => not_after.read_utctime()?.datetime().unix_timestamp(),
                    _ => not_after.read_generalized_time()?.datetime().unix_timestamp(),
                })
            })?;
            while fields.read_optional(|rest| rest.read_der())?.is_some() {}
            Ok(expiry)
        })?;
        for _ in ["algorithm", "signature"] {
            parts.next().read_der()?;
        }
        Ok(expiry)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use crate::role::{BROKER_NAME, NAME_SERVER_NAME};

    fn names() -> Vec<String> {
        vec!["localhost".to_owned(), "127.0.0.1".to_owned()]
    }

    #[tokio::test]
    async fn a_self_signed_certificate_offers_http2() {
        let certificates = Tls::SelfSigned.load(Role::Broker, &names(), None).unwrap().unwrap();
        assert_eq!(certificates.server_config(None).alpn_protocols, [b"h2"]);
        assert!(certificates.trusts_all());
    }

    #[test]
    fn read_errors_name_the_file() {
        let missing = Path::new("/nonexistent/cert.pem");
        let text = read_files(missing, missing, &None).unwrap_err().to_string();
        assert!(
            text.starts_with("failed to read the certificate chain from /nonexistent"),
            "{text}"
        );
        let text = parse_certificates(CA, missing, b"").unwrap_err().to_string();
        assert!(text.starts_with("failed to read the CA certificate"), "{text}");
    }

    #[test]
    fn mismatched_key_is_rejected() {
        let [one, other] = [(); 2].map(|()| self_signed(&names()).unwrap());
        let no_client_auth = WebPkiClientVerifier::no_client_auth();
        let mixed = server_config(vec![one.0], &other.1, no_client_auth);
        assert!(matches!(mixed, Err(TlsError::Unusable(_))));
    }

    #[test]
    fn certificate_without_client_auth_usage_is_rejected() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let directory = tempfile::tempdir().unwrap();
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
        // The self-signed certificate also serves as the CA.
        let ca = Some(certificate.clone());
        let tls = Tls::Files { certificate: certificate.clone(), key: key.clone(), ca };
        for (purposes, is_usable) in
            [(vec![ServerAuth, ClientAuth], true), (vec![ServerAuth], false)]
        {
            let names = [NODE_NAME, BROKER_NAME].map(str::to_owned);
            let mut params = rcgen::CertificateParams::new(names).unwrap();
            params.extended_key_usages = purposes;
            let pair = rcgen::KeyPair::generate().unwrap();
            std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
            std::fs::write(&key, pair.serialize_pem()).unwrap();
            let checked = tls.check(Role::Broker).map_err(|error| error.to_string());
            assert_eq!(checked.is_ok(), is_usable);
            let path = certificate.display().to_string();
            assert!(checked.err().is_none_or(|message| message.contains(&path)));
        }
    }

    /// Checks a broker certificate that a CA has issued after `change`. `save` rewrites each file.
    fn check_issued(
        change: impl Fn(&mut rcgen::CertificateParams),
        save: impl Fn(&str, String) -> Vec<u8>,
    ) -> Result<(), String> {
        let [ca_key, key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
        let mut ca = rcgen::CertificateParams::new([]).unwrap();
        ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        ca.distinguished_name.push(rcgen::DnType::CommonName, "test CA");
        let root = ca.self_signed(&ca_key).unwrap().pem();
        let names = [NODE_NAME, BROKER_NAME].map(str::to_owned);
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        change(&mut params);
        let issued = params.signed_by(&key, &rcgen::Issuer::new(ca, ca_key)).unwrap().pem();
        let directory = tempfile::tempdir().unwrap();
        let [certificate, key, ca] = [("crt", issued), ("key", key.serialize_pem()), ("ca", root)]
            .map(|(name, text)| {
                let path = directory.path().join(name);
                std::fs::write(&path, save(name, text)).unwrap();
                path
            });
        let tls = Tls::Files { certificate, key, ca: Some(ca) };
        tls.check(Role::Broker).map_err(|error| error.to_string())
    }

    #[test]
    fn a_failed_handshake_rejects_a_certificate_unless_it_has_only_expired() {
        let check = |change: &dyn Fn(&mut rcgen::CertificateParams)| {
            check_issued(change, |_, text| text.into())
        };
        let day = Duration::from_secs(86_400);
        let now = std::time::SystemTime::now();
        let make_ca = |params: &mut rcgen::CertificateParams| {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        };
        check(&|params| params.not_after = (now - day).into()).unwrap();
        let early = check(&|params| params.not_before = (now + day).into()).unwrap_err();
        assert!(early.contains("not valid yet"), "{early}");
        let expired_ca = check(&|params| {
            params.not_after = (now - day).into();
            make_ca(params);
        });
        for error in [check(&make_ca), expired_ca].map(Result::unwrap_err) {
            assert!(error.contains("CaUsedAsEndEntity"), "{error}");
        }
    }

    #[test]
    fn pem_files_work_as_users_save_them() {
        let other = Authority::new().unwrap().root_certificate().unwrap().certificate;
        let bundle = |separator: &str| {
            let first = format!("{}{separator}", other.trim());
            move |name: &str, text: String| {
                if name == "ca" { format!("{first}{text}").into() } else { text.into() }
            }
        };
        type Save<'a> = &'a dyn Fn(&str, String) -> Vec<u8>;
        let forms: [Save<'_>; 5] = [
            &|_, text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
            &|_, text| {
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
            },
            &|_, text| format!("  {}", text.replace('\n', " \n  ")).into(),
            &bundle("\n\u{feff}"),
            &bundle(""),
        ];
        for (number, save) in forms.into_iter().enumerate() {
            assert_eq!(check_issued(|_| (), save), Ok(()), "form {number}");
        }
        let encrypted = |_: &str, text: String| text.replace("PRIVATE", "ENCRYPTED PRIVATE").into();
        assert!(check_issued(|_| (), encrypted).unwrap_err().contains("is encrypted"));
    }

    #[tokio::test]
    async fn reload_applies_a_new_certificate_only_with_its_key() {
        let authority = Authority::new().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let initial = authority.issue_broker(&names()).unwrap();
        let longer_lived = authority.root_certificate().unwrap();
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
        std::fs::write(&certificate, initial.certificate).unwrap();
        std::fs::write(&key, initial.key).unwrap();
        let tls = Tls::Files { certificate: certificate.clone(), key: key.clone(), ca: None };
        let certificates = tls.load(Role::Broker, &[], None).unwrap().unwrap();
        let expiry = || certificates.expiries()[0].1;
        let before = expiry();
        std::fs::write(&certificate, longer_lived.certificate).unwrap();
        certificates.reload();
        assert_eq!(expiry(), before);
        std::fs::write(&key, longer_lived.key).unwrap();
        certificates.reload();
        assert!(expiry() > before);

        // An expired certificate does not replace a valid one.
        let mut params = rcgen::CertificateParams::new(names()).unwrap();
        params.not_after = (std::time::SystemTime::now() - Duration::from_secs(86_400)).into();
        let pair = rcgen::KeyPair::generate().unwrap();
        std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
        certificates.reload();
        assert!(expiry() > before);
    }

    #[test]
    fn role_and_expiry_are_parsed_from_a_certificate() {
        let authority = Authority::new().unwrap();
        let issued =
            [authority.issue_broker(&names()).unwrap(), authority.issue_operator("me").unwrap()];
        let chains = issued
            .map(|issued| parse_certificates(CHAIN, Path::new("x"), issued.certificate.as_bytes()));
        let [node, operator] = chains.map(Result::unwrap);
        assert_eq!(role_from_chain(Some(&node)), Role::Broker);
        assert_eq!(role_from_chain(Some(&operator)), Role::Operator);
        assert_eq!(role_from_chain(None), Role::Anonymous);
        let (both, _) = self_signed(&[BROKER_NAME, NAME_SERVER_NAME].map(str::to_owned)).unwrap();
        assert_eq!(role_from_chain(Some(&[both])), Role::Anonymous);
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
        let days = (yasna::parse_der(&node[0], read_expiry).unwrap() - now) / 86_400;
        assert!((360..=370).contains(&days), "{days}");
        // Dates after 2049 are encoded as `GeneralizedTime` instead of `UTCTime`.
        let (long_lived, _) = self_signed(&names()).unwrap();
        assert!(yasna::parse_der(&long_lived, read_expiry).unwrap() > 2_524_608_000);
    }
}
