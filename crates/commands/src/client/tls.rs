//! The client side of TLS: the trusted roots, the handshake, and advice when it fails.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use phalanx_config::{printable, shown};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Starts TLS sessions with one server, and verifies its certificate.
pub(crate) struct Connector {
    connector: TlsConnector,
    server: ServerName<'static>,
    /// The value of the `Host` header.
    pub(super) authority: String,
}

impl Connector {
    /// Trusts the certificates in `ca_file`, or else the system's.
    pub(crate) fn new((host, port): (String, u16), ca_file: Option<&Path>) -> anyhow::Result<Self> {
        let roots = ca_file.map_or_else(system_roots, file_roots)?;
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let authority =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let server = ServerName::try_from(host.clone())
            .with_context(|| format!("--admin: a certificate cannot name the host {}", shown(&host)))?;
        Ok(Self { connector: Arc::new(config).into(), server, authority })
    }

    pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        self.connector.connect(self.server.clone(), stream).await
    }
}

/// Returns the remedy for a failed handshake.
pub(super) fn advice(error: &io::Error) -> &'static str {
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)) => {
            "give the certificate of the CA that issued admin.tls_cert with --ca-file"
        }
        Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "use a name or address in --admin that the certificate lists as a subject alternative name"
        }
        Some(rustls::Error::InvalidCertificate(_)) => {
            "admin.tls_cert must be a current server certificate, and not a CA certificate"
        }
        _ => "check that the daemon has admin.tls_cert",
    }
}

fn file_roots(file: &Path) -> anyhow::Result<RootCertStore> {
    let read = || {
        let text = phalanx_config::read_text(file).map_err(|error| anyhow::anyhow!(error.message))?;
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            roots.add(certificate?)?;
        }
        ensure!(!roots.is_empty(), "expected a certificate in PEM format");
        Ok(roots)
    };
    read().with_context(|| format!("--ca-file {}", printable(&file.to_string_lossy())))
}

fn system_roots() -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    ensure!(!roots.is_empty(), "this host has no trusted CA certificates: give one with --ca-file");
    Ok(roots)
}
