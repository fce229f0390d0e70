//! TLS for `https`, `grpc` and `postgres` health checks.

use std::io;
use std::sync::{Arc, LazyLock};

use phalanx_config::server_name;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{ActiveKeyExchange, CipherSuiteCommon, SupportedKxGroup};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    AlertDescription, ClientConfig, DigitallySignedStruct, NamedGroup, SignatureScheme, SupportedCipherSuite,
    Tls12CipherSuite,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The signature schemes that are offered after those of the crypto provider, by their IANA code points. No signature
/// is verified, so none needs an implementation.
const MORE_SCHEMES: [u16; 13] = [
    0x0603, // ecdsa_secp521r1_sha512
    0x0808, // ed448
    0x0809, 0x080a, 0x080b, // rsa_pss_pss
    0x081a, 0x081b, 0x081c, // ecdsa_brainpool, TLS 1.3
    0x0904, 0x0905, 0x0906, // mldsa
    0x0203, 0x0201, // ecdsa_sha1, rsa_pkcs1_sha1
];

/// secp521r1, secp256k1 and the three brainpool curves, by their IANA code points.
static CERTIFICATE_CURVES: [CertificateCurve; 5] = [
    CertificateCurve(25),
    CertificateCurve(22),
    CertificateCurve(26),
    CertificateCurve(27),
    CertificateCurve(28),
];

/// The elliptic curves that a health check's TLS handshake offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Curves {
    /// The curves that the crypto provider can use for the key exchange.
    Implemented,
    /// Also those of other certificates. A TLS 1.2 server uses an ECDSA certificate only if the client lists its curve
    /// (RFC 8422 §5.1). It may then pick that curve for the key exchange too, so this is only the second attempt.
    All,
}

/// The protocol inside TLS, which the handshake names by ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Application {
    Http1,
    Http2,
    Postgres,
}

/// Performs the TLS handshake, with the server name taken from `host`.
pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
    curves: Curves,
    application: Application,
) -> io::Result<TlsStream<S>> {
    static SETTINGS: LazyLock<[Result<Arc<ClientConfig>, rustls::Error>; 2]> =
        LazyLock::new(|| [Curves::Implemented, Curves::All].map(settings));
    let name = server_name(host)
        .ok_or_else(|| io::Error::other(format!("{host} is not a valid TLS server name")))?;
    let settings = SETTINGS[curves as usize].clone().map_err(io::Error::other)?;
    let protocol: &[u8] = match application {
        Application::Http1 => b"http/1.1",
        Application::Http2 => b"h2",
        Application::Postgres => b"postgresql",
    };
    TlsConnector::from(settings).with_alpn(vec![protocol.to_vec()]).connect(name, stream).await
}

/// Returns true if the server found no acceptable parameters in the client's offer.
pub(super) fn is_handshake_failure(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)))
}

fn settings(curves: Curves) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut provider = rustls::crypto::ring::default_provider();
    let mut schemes = provider.signature_verification_algorithms.supported_schemes();
    schemes.extend(MORE_SCHEMES.map(SignatureScheme::from));
    provider.cipher_suites = provider.cipher_suites.into_iter().map(with_ed448).collect();
    if curves == Curves::All {
        provider.kx_groups.extend(CERTIFICATE_CURVES.iter().map(|curve| -> &dyn SupportedKxGroup { curve }));
    }
    let mut settings = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(schemes)))
        .with_no_client_auth();
    // A resumed session does not use the server's key, so it would pass where new clients fail.
    settings.resumption = Resumption::disabled();
    Ok(Arc::new(settings))
}

/// Lets a TLS 1.2 ECDSA suite accept Ed448 signatures (RFC 8422 §2.1). rustls needs static suites, so the result is
/// leaked, once per process.
fn with_ed448(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    match suite {
        SupportedCipherSuite::Tls12(suite) if suite.sign.contains(&SignatureScheme::ED25519) => {
            SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite {
                common: CipherSuiteCommon { ..suite.common },
                sign: [suite.sign, &[SignatureScheme::ED448]].concat().leak(),
                ..*suite
            })))
        }
        other => other,
    }
}

/// A curve that is offered for the server's certificate, but has no key exchange.
#[derive(Debug)]
struct CertificateCurve(u16);

impl SupportedKxGroup for CertificateCurve {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        Err(rustls::Error::General(format!("key exchange on {:?} is not supported", self.name())))
    }

    fn name(&self) -> NamedGroup {
        self.0.into()
    }
}

/// Accepts any certificate. A check only tests whether the server responds, and an expired certificate must not take
/// all backends out of service at once. Clients verify the certificate themselves, and a check sends no secret.
#[derive(Debug)]
struct AcceptAnyCertificate(Vec<SignatureScheme>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use rustls::SignatureAlgorithm;
    use rustls::sign::{CertifiedKey, Signer, SigningKey, SingleCertAndKey};

    use super::*;

    /// A key that claims to sign with Ed448, if the client offers that.
    #[derive(Debug)]
    struct Ed448;

    impl SigningKey for Ed448 {
        fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
            offered.contains(&SignatureScheme::ED448).then(|| -> Box<dyn Signer> { Box::new(Self) })
        }

        fn algorithm(&self) -> SignatureAlgorithm {
            SignatureAlgorithm::ED448
        }
    }

    impl Signer for Ed448 {
        fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rustls::Error> {
            Ok(vec![0; 114])
        }

        fn scheme(&self) -> SignatureScheme {
            SignatureScheme::ED448
        }
    }

    #[tokio::test]
    async fn ed448_signature_and_unparsable_certificate_are_accepted() {
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let key = CertifiedKey::new(vec![b"not X.509".to_vec().into()], Arc::new(Ed448));
            let provider = Arc::clone(settings(Curves::Implemented).unwrap().crypto_provider());
            let server = rustls::ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let accept = tokio_rustls::TlsAcceptor::from(Arc::new(server)).accept(theirs);
            let (connected, accepted) =
                tokio::join!(connect(ours, "example.org", Curves::Implemented, Application::Http1), accept);
            connected.unwrap();
            accepted.unwrap();
        }
    }
}
