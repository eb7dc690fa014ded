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

use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::Weak;
use std::time::Duration;

use parking_lot::RwLock;
use tokio_rustls::rustls;
use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::pki_types::pem;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tracing::error;
use tracing::info;
use yasna::ASN1Result;
use yasna::BERReader;
use yasna::Tag;
use yasna::tags::TAG_UTCTIME;

use crate::connect;

/// The DNS name that every broker and name server certificate contains in addition to the names
/// that clients use. Connections within the cluster verify this name instead of the address, so
/// that a server can change its address.
pub const NODE_NAME: &str = "raftmq-node";

/// The interval at which certificate files are checked for changes.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);

/// The server certificates of this process, if they were loaded from files.
static OWN: RwLock<Option<Certificates>> = RwLock::new(None);

/// The TLS files for outbound connections, if this process is an admin command.
static OPERATOR: OnceLock<Operator> = OnceLock::new();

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
    /// Clients, servers and operators may use plaintext. This applies without a CA, or during a
    /// rolling migration to TLS.
    Everybody,
    /// Only clients may use plaintext.
    Clients,
    /// All connections must use TLS.
    Nobody,
}

/// The privilege level of a connection, derived from its client certificate. Roles are ordered from
/// least to most privileged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// No certificate was presented.
    Stranger,
    /// The certificate was issued by the CA.
    Operator,
    /// The certificate was issued by the CA and contains [`NODE_NAME`]. Under
    /// [`Plaintext::Everybody`], every connection has this role.
    Node,
}

/// A shared handle to a server's current certificates, which reflects reloads.
#[derive(Clone)]
pub struct Certificates(Arc<Inner>);

struct Inner {
    tls: Tls,
    plaintext: Plaintext,
    settings: RwLock<Settings>,
}

/// The rustls configurations that are built from the certificate files.
struct Settings {
    /// The contents of the chain, key and CA files, used to detect changes.
    files: Vec<Vec<u8>>,
    /// The configuration for ports that do not request a client certificate.
    clients: Arc<ServerConfig>,
    ours: Option<Ours>,
}

/// The mutual TLS configurations for connections inside the cluster.
struct Ours {
    /// The configuration for ports that request a client certificate but do not require one.
    asking: Arc<ServerConfig>,
    /// The configuration for ports that require a client certificate.
    demanding: Arc<ServerConfig>,
    connecting: Arc<ClientConfig>,
}

impl Tls {
    /// Loads the certificates for [`crate::Listener::bind`], or returns `None` if TLS is off.
    /// `names` are the subject names of a self-signed certificate.
    ///
    /// Certificates from files are reloaded periodically, and this process also presents them to
    /// other servers. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file cannot be read, or a certificate cannot be generated or
    /// used.
    pub fn load(
        &self,
        names: &[String],
        plaintext: Option<Plaintext>,
    ) -> Result<Option<Certificates>, TlsError> {
        let settings = match self {
            Tls::Off => return Ok(None),
            Tls::SelfSigned => {
                let (certificate, key) = self_signed(names)?;
                let clients = WebPkiClientVerifier::no_client_auth();
                let clients = server_config(vec![certificate], &key, clients)?;
                Settings { files: Vec::new(), clients, ours: None }
            }
            Tls::Files { certificate, key, ca } => {
                Settings::make(certificate, key, ca.as_deref(), read(certificate, key, ca)?)?
            }
        };
        let default =
            if settings.ours.is_some() { Plaintext::Clients } else { Plaintext::Everybody };
        let certificates = Certificates(Arc::new(Inner {
            tls: self.clone(),
            plaintext: plaintext.unwrap_or(default),
            settings: RwLock::new(settings),
        }));
        if matches!(self, Tls::Files { .. }) {
            certificates.put_to_use();
            *OWN.write() = Some(certificates.clone());
            tokio::spawn(look(Arc::downgrade(&certificates.0)));
        }
        Ok(Some(certificates))
    }

    /// Validates the current contents of the certificate files without applying them.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file cannot be read or its contents cannot be used.
    pub fn check(&self) -> Result<(), TlsError> {
        let Tls::Files { certificate, key, ca } = self else { return Ok(()) };
        Settings::make(certificate, key, ca.as_deref(), read(certificate, key, ca)?).map(drop)
    }
}

/// Returns the server certificates of this process, if they were loaded from files.
pub(crate) fn own() -> Option<Certificates> {
    OWN.read().clone()
}

/// Reloads the certificate files of this process, if it has any.
pub fn reload() {
    if let Some(own) = own() {
        own.reload();
    }
    if let Some(Err(error)) = OPERATOR.get().map(Operator::put_to_use) {
        error!(%error, "failed to reload certificates; keeping the old ones");
    }
}

/// Returns the certificate file of this process that expires first, and its expiry as Unix time in
/// milliseconds. Returns `None` if the process uses no certificate files.
pub fn first_certificate_to_end() -> Option<(PathBuf, u64)> {
    let (path, ends) = own()?.ends().into_iter().min_by_key(|(_, ends)| *ends)?;
    Some((path, u64::try_from(ends).unwrap_or(0) * 1000))
}

/// Reloads the certificate files periodically, until the last `Certificates` handle is dropped.
async fn look(certificates: Weak<Inner>) {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(inner) = certificates.upgrade() else { return };
        Certificates(inner).reload();
    }
}

impl Certificates {
    /// Reloads the certificate files. Keeps the previous certificates if the new contents are
    /// invalid, for example because a new key was written before its certificate.
    pub fn reload(&self) {
        let Tls::Files { certificate, key, ca } = &self.0.tls else { return };
        let made = read(certificate, key, ca).and_then(|files| {
            let known = self.0.settings.read();
            if known.files == files {
                return Ok(None);
            }
            if has_ended(&files[0]) && !has_ended(&known.files[0]) {
                return Err(TlsError::Ended(certificate.clone()));
            }
            Settings::make(certificate, key, ca.as_deref(), files).map(Some)
        });
        match made {
            Ok(None) => (),
            Ok(Some(settings)) => {
                *self.0.settings.write() = settings;
                self.put_to_use();
                info!(certificate = %certificate.display(), "reloaded the certificates");
            }
            Err(error) => error!(%error, "failed to reload certificates; keeping the old ones"),
        }
    }

    /// Returns the earliest certificate expiry in each file, as Unix time in seconds.
    fn ends(&self) -> Vec<(PathBuf, i64)> {
        let Tls::Files { certificate, ca, .. } = &self.0.tls else { return Vec::new() };
        let settings = self.0.settings.read();
        let files = [Some(certificate), None, ca.as_ref()].into_iter().zip(&settings.files);
        files.filter_map(|(path, file)| Some((path?.clone(), first_end(file)?))).collect()
    }

    fn put_to_use(&self) {
        self.ends().iter().for_each(|(path, ends)| note_end(path, *ends));
        if let Some(ours) = &self.0.settings.read().ours {
            connect::use_tls(ours.connecting.clone(), self.trusts_everybody());
        }
    }

    /// Returns the current configuration for a port that requires `role`. `None` denotes a client
    /// port, which requests no certificate.
    pub(crate) fn server_config(&self, role: Option<Role>) -> Arc<ServerConfig> {
        let settings = self.0.settings.read();
        match (&settings.ours, role) {
            (None, _) | (_, None) => settings.clients.clone(),
            (Some(ours), Some(Role::Stranger)) => ours.asking.clone(),
            (Some(ours), Some(_)) => ours.demanding.clone(),
        }
    }

    /// Returns the current configuration for an HTTP/1 port.
    pub(crate) fn for_browsers(&self) -> Arc<ServerConfig> {
        let mut config = ServerConfig::clone(&self.0.settings.read().clients);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Arc::new(config)
    }

    /// Returns whether a port that requires `role` accepts plaintext connections.
    pub(crate) fn allow_plaintext(&self, role: Option<Role>) -> bool {
        let is_for_clients = role.is_none_or(|role| role == Role::Stranger);
        match self.0.plaintext {
            Plaintext::Everybody => true,
            Plaintext::Clients => is_for_clients,
            Plaintext::Nobody => false,
        }
    }

    /// Returns whether every connection is trusted, with or without a certificate.
    pub(crate) fn trusts_everybody(&self) -> bool {
        self.0.plaintext == Plaintext::Everybody
    }
}

/// Returns the role that the leaf certificate of a verified `chain` proves.
pub(crate) fn role(chain: Option<&[CertificateDer<'static>]>) -> Role {
    let Some(certificate) = chain.and_then(|chain| chain.first()) else { return Role::Stranger };
    let is_node = ParsedCertificate::try_from(certificate).is_ok_and(|certificate| {
        let name = ServerName::try_from(NODE_NAME);
        name.is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
    });
    if is_node { Role::Node } else { Role::Operator }
}

/// An error from loading, generating or validating a certificate.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing, unreadable or not PEM.
    #[error("failed to read {what} from {path}: {source}")]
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
    /// The certificate was not issued by the CA, or is not valid for mutual TLS between nodes.
    #[error(
        "other servers would reject the certificate {path}: it must be issued by a CA in tls_ca, \
         have the name {NODE_NAME}, and allow both client and server authentication (extended \
         key usage)",
        path = .0.display()
    )]
    Foreign(PathBuf),
    /// The reloaded certificate has expired, while the certificate in use is still valid.
    #[error("the certificate {} has expired", .0.display())]
    Ended(PathBuf),
}

const CHAIN: &str = "the certificate chain";
const KEY: &str = "the private key";
const CA: &str = "the CA certificate";

/// Returns the contents of the chain, key and optional CA files, in that order.
fn read(certificate: &Path, key: &Path, ca: &Option<PathBuf>) -> Result<Vec<Vec<u8>>, TlsError> {
    let files = [(CHAIN, certificate), (KEY, key)].into_iter();
    let files = files.chain(ca.iter().map(|ca| (CA, ca.as_path())));
    files.map(|(what, path)| read_file(what, path)).collect()
}

fn read_file(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| unreadable(what, path)(pem::Error::Io(error)))
}

fn unreadable(what: &'static str, path: &Path) -> impl FnOnce(pem::Error) -> TlsError {
    move |source| TlsError::Read { what, path: path.to_owned(), source }
}

fn certificates(
    what: &'static str,
    path: &Path,
    file: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_slice_iter(file).collect::<Result<Vec<_>, _>>();
    let found = found.and_then(|found| match found.is_empty() {
        true => Err(pem::Error::NoItemsFound),
        false => Ok(found),
    });
    found.map_err(unreadable(what, path))
}

/// Parses the certificate chain and the private key from the contents that [`read`] returned.
fn chain_and_key(
    certificate: &Path,
    key: &Path,
    files: &[Vec<u8>],
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let chain = certificates(CHAIN, certificate, &files[0])?;
    let key = PrivateKeyDer::from_pem_slice(&files[1]).map_err(unreadable(KEY, key))?;
    Ok((chain, key))
}

fn root_certificates(path: &Path, file: &[u8]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(CA, path, file)? {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

impl Settings {
    fn make(
        certificate: &Path,
        key: &Path,
        ca: Option<&Path>,
        files: Vec<Vec<u8>>,
    ) -> Result<Self, TlsError> {
        let (chain, key) = chain_and_key(certificate, key, &files)?;
        let clients = WebPkiClientVerifier::no_client_auth();
        let clients = server_config(chain.clone(), &key, clients)?;
        let ours = match ca {
            None => None,
            Some(ca) => {
                Some(Ours::make(certificate, chain, &key, root_certificates(ca, &files[2])?)?)
            }
        };
        Ok(Self { files, clients, ours })
    }
}

impl Ours {
    fn make(
        certificate: &Path,
        chain: Vec<CertificateDer<'static>>,
        key: &PrivateKeyDer<'static>,
        roots: Arc<RootCertStore>,
    ) -> Result<Self, TlsError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let unusable = |error: rustls::server::VerifierBuilderError| {
            TlsError::Unusable(rustls::Error::General(error.to_string()))
        };
        let asking = verifier.clone().allow_unauthenticated().build().map_err(unusable)?;
        let demanding = verifier.build().map_err(unusable)?;
        if is_foreign(&*demanding, &chain) {
            return Err(TlsError::Foreign(certificate.to_owned()));
        }
        Ok(Self {
            asking: server_config(chain.clone(), key, asking)?,
            demanding: server_config(chain.clone(), key, demanding)?,
            connecting: client_config(roots, Some((chain, key.clone_key())))?,
        })
    }
}

/// Returns whether other servers would reject `chain` regardless of the current time. Expiry is
/// ignored, because clients that do not check it can still connect.
fn is_foreign(verifier: &dyn ClientCertVerifier, chain: &[CertificateDer<'static>]) -> bool {
    use CertificateError::{BadSignature, InvalidPurpose, InvalidPurposeContext, UnknownIssuer};
    let verified = verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
    let is_refused = matches!(
        verified,
        Err(rustls::Error::InvalidCertificate(
            BadSignature | InvalidPurpose | InvalidPurposeContext { .. } | UnknownIssuer
        ))
    );
    is_refused || role(Some(chain)) != Role::Node
}

/// The TLS files with which an admin command connects to servers.
struct Operator {
    ca: PathBuf,
    /// The paths of the client certificate and its key.
    own: Option<(PathBuf, PathBuf)>,
    or_plaintext: bool,
}

impl Operator {
    /// Reads the files and applies them to new outbound connections.
    fn put_to_use(&self) -> Result<(), TlsError> {
        let roots = root_certificates(&self.ca, &read_file(CA, &self.ca)?)?;
        let own = self.own.as_ref().map(|(certificate, key)| {
            let files = read(certificate, key, &None)?;
            chain_and_key(certificate, key, &files)
        });
        connect::use_tls(client_config(roots, own.transpose()?)?, self.or_plaintext);
        Ok(())
    }
}

/// Enables TLS for the outbound connections of an admin command. Servers must present a certificate
/// issued by the CA in the file `ca`. `own` contains the paths of the client certificate and its
/// key.
///
/// The files are reloaded periodically, because some commands run for years. Must be called at most
/// once, and within a tokio runtime.
///
/// # Errors
/// Returns a [`TlsError`] if a file cannot be read or its contents cannot be used.
pub fn connect_as_operator(
    ca: PathBuf,
    own: Option<(PathBuf, PathBuf)>,
    plaintext: Option<Plaintext>,
) -> Result<(), TlsError> {
    let or_plaintext = plaintext == Some(Plaintext::Everybody);
    OPERATOR.get_or_init(|| Operator { ca, own, or_plaintext }).put_to_use()?;
    tokio::spawn(look_as_operator());
    Ok(())
}

async fn look_as_operator() {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        reload();
    }
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn self_signed(
    names: &[String],
) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), TlsError> {
    let made = rcgen::generate_simple_self_signed(names)?;
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der())
        .map_err(|cause| rustls::Error::General(cause.to_owned()))?;
    Ok((made.cert.into(), key))
}

fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: &PrivateKeyDer<'static>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key.clone_key())?;
    // gRPC clients require `h2` to be negotiated through ALPN.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

fn client_config(
    roots: Arc<RootCertStore>,
    own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match own {
        Some((chain, key)) => config.with_client_auth_cert(chain, key)?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

const EXPIRY: &str = "raftmq_certificate_expiry_seconds";

fn note_end(path: &Path, ends: i64) {
    let file = path.display().to_string();
    metrics::describe_gauge!(EXPIRY, "Expiry time of a certificate, as Unix time in seconds.");
    metrics::gauge!(EXPIRY, "file" => file).set(ends as f64);
}

/// Returns whether the leaf certificate, which is the first in `file`, has expired.
fn has_ended(file: &[u8]) -> bool {
    let own = CertificateDer::pem_slice_iter(file).map_while(Result::ok).next();
    let ends = own.and_then(|it| yasna::parse_der(&it, read_expiry).ok());
    ends.is_some_and(|ends| u64::try_from(ends).unwrap_or(0) < UnixTime::now().as_secs())
}

/// Returns the earliest expiry of the certificates in `file`, as Unix time in seconds.
fn first_end(file: &[u8]) -> Option<i64> {
    let certificates = CertificateDer::pem_slice_iter(file).map_while(Result::ok);
    certificates.filter_map(|it| yasna::parse_der(&it, read_expiry).ok()).min()
}

/// Parses the `notAfter` field of a certificate (RFC 5280, section 4.1) as Unix time in seconds.
pub(crate) fn read_expiry(certificate: BERReader<'_, '_>) -> ASN1Result<i64> {
    certificate.read_sequence(|parts| {
        let ends = parts.next().read_sequence(|fields| {
            fields.read_optional(|it| {
                it.read_tagged(Tag::context(0), |version| version.read_der())
            })?;
            for _ in ["serial number", "algorithm", "issuer"] {
                fields.next().read_der()?;
            }
            let ends = fields.next().read_sequence(|validity| {
                validity.next().read_der()?;
                let end = validity.next();
                Ok(match end.lookahead_tag()? {
                    TAG_UTCTIME => end.read_utctime()?.datetime().unix_timestamp(),
                    _ => end.read_generalized_time()?.datetime().unix_timestamp(),
                })
            })?;
            while fields.read_optional(|rest| rest.read_der())?.is_some() {}
            Ok(ends)
        })?;
        for _ in ["algorithm", "signature"] {
            parts.next().read_der()?;
        }
        Ok(ends)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;

    fn names() -> Vec<String> {
        vec!["localhost".to_owned(), "127.0.0.1".to_owned()]
    }

    #[tokio::test]
    async fn a_self_signed_certificate_offers_http2() {
        let certificates = Tls::SelfSigned.load(&names(), None).unwrap().unwrap();
        assert_eq!(certificates.server_config(None).alpn_protocols, [b"h2"]);
        assert!(certificates.trusts_everybody());
    }

    #[test]
    fn files_that_are_of_no_use_are_named() {
        let missing = Path::new("/nonexistent/cert.pem");
        let text = read(missing, missing, &None).unwrap_err().to_string();
        assert!(
            text.starts_with("failed to read the certificate chain from /nonexistent"),
            "{text}"
        );
        let text = certificates(CA, missing, b"").unwrap_err().to_string();
        assert!(text.starts_with("failed to read the CA certificate"), "{text}");
    }

    #[test]
    fn a_key_of_another_certificate_is_refused() {
        let [one, other] = [(); 2].map(|()| self_signed(&names()).unwrap());
        let nobody = WebPkiClientVerifier::no_client_auth();
        let mixed = server_config(vec![one.0], &other.1, nobody);
        assert!(matches!(mixed, Err(TlsError::Unusable(_))));
    }

    #[test]
    fn a_certificate_for_servers_alone_is_refused() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let directory = tempfile::tempdir().unwrap();
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
        // The self-signed certificate also serves as the CA.
        let ca = Some(certificate.clone());
        let tls = Tls::Files { certificate: certificate.clone(), key: key.clone(), ca };
        for (purposes, is_usable) in
            [(vec![ServerAuth, ClientAuth], true), (vec![ServerAuth], false)]
        {
            let mut params = rcgen::CertificateParams::new(vec![NODE_NAME.to_owned()]).unwrap();
            params.extended_key_usages = purposes;
            let pair = rcgen::KeyPair::generate().unwrap();
            std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
            std::fs::write(&key, pair.serialize_pem()).unwrap();
            let checked = tls.check().map_err(|error| error.to_string());
            assert_eq!(checked.is_ok(), is_usable);
            let path = certificate.display().to_string();
            assert!(checked.err().is_none_or(|told| told.contains(&path)));
        }
    }

    #[tokio::test]
    async fn a_new_certificate_counts_when_its_key_is_there() {
        let (authority, directory) = (Authority::new().unwrap(), tempfile::tempdir().unwrap());
        let (used, longer) = (authority.node(&names()).unwrap(), authority.own().unwrap());
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
        std::fs::write(&certificate, used.certificate).unwrap();
        std::fs::write(&key, used.key).unwrap();
        let tls = Tls::Files { certificate: certificate.clone(), key: key.clone(), ca: None };
        let certificates = tls.load(&[], None).unwrap().unwrap();
        let end = || certificates.ends()[0].1;
        let before = end();
        std::fs::write(&certificate, longer.certificate).unwrap();
        certificates.reload();
        assert_eq!(end(), before);
        std::fs::write(&key, longer.key).unwrap();
        certificates.reload();
        assert!(end() > before);

        // An expired certificate does not replace a valid one.
        let mut params = rcgen::CertificateParams::new(names()).unwrap();
        params.not_after = (std::time::SystemTime::now() - Duration::from_secs(86_400)).into();
        let pair = rcgen::KeyPair::generate().unwrap();
        std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
        certificates.reload();
        assert!(end() > before);
    }

    #[test]
    fn a_certificate_tells_who_has_it_and_when_it_ends() {
        let authority = Authority::new().unwrap();
        let issued = [authority.node(&names()).unwrap(), authority.operator("me").unwrap()];
        let chains =
            issued.map(|it| certificates(CHAIN, Path::new("x"), it.certificate.as_bytes()));
        let [node, operator] = chains.map(Result::unwrap);
        assert_eq!(role(Some(&node)), Role::Node);
        assert_eq!(role(Some(&operator)), Role::Operator);
        assert_eq!(role(None), Role::Stranger);
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
        let days = (yasna::parse_der(&node[0], read_expiry).unwrap() - now) / 86_400;
        assert!((360..=370).contains(&days), "{days}");
        // Dates after 2049 are encoded as `GeneralizedTime` instead of `UTCTime`.
        let (endless, _) = self_signed(&names()).unwrap();
        assert!(yasna::parse_der(&endless, read_expiry).unwrap() > 2_524_608_000);
    }
}
