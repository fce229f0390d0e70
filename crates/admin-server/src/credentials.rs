//! The certificate, private key and tokens of the TCP listener, which a reload replaces together.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use phalanx_config::{AdminConfig, AdminTls, ConfigError, ConfigErrorKind};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::{TokenError, Tokens, certificate_expiry};

/// The maximum size of each file. A certificate chain has a few kilobytes, and a token about 100 bytes.
const MAX_FILE: u64 = 1 << 20;

/// The permissions that a file with secrets must not have. Its group may read it, as Debian's `ssl-cert` group does.
const TOO_OPEN: u32 = 0o027;

/// The validated contents of the files in an [`AdminTls`]. Clones share them.
#[derive(Clone)]
pub struct Credentials {
    tls: Arc<ArcSwap<Tls>>,
    tokens: Option<Tokens>,
}

struct Tls {
    config: Arc<ServerConfig>,
    expiry: Option<u64>,
}

impl Credentials {
    /// Reads and validates the files that `config` names, and reports the errors in all of them. Returns `None` if the
    /// listener has no TLS.
    pub fn of(config: &AdminConfig) -> Result<Option<Self>, Vec<ConfigError>> {
        config.tls.as_ref().map(Self::load).transpose()
    }

    pub(crate) fn load(files: &AdminTls) -> Result<Self, Vec<ConfigError>> {
        match (tls(files), files.token_file.as_deref().map(tokens).transpose()) {
            (Ok(tls), Ok(tokens)) => Ok(Self { tls: Arc::new(ArcSwap::from_pointee(tls)), tokens }),
            (tls, tokens) => Err([tls.err(), tokens.err()].into_iter().flatten().flatten().collect()),
        }
    }

    /// Puts `new` in force: its certificate for new connections, and its tokens for all further requests.
    pub fn replace(&self, new: &Self) {
        self.tls.store(new.tls.load_full());
        if let Some((tokens, new)) = self.tokens.as_ref().zip(new.tokens.as_ref()) {
            tokens.replace(new);
        }
    }

    /// Returns the time at which the certificate in force expires, in seconds since the Unix epoch.
    pub fn certificate_expiry(&self) -> Option<u64> {
        self.tls.load().expiry
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.tls.load().config).into()
    }

    pub(crate) fn tokens(&self) -> Option<Tokens> {
        self.tokens.clone()
    }
}

/// A file, and the setting that names it.
#[derive(Clone, Copy)]
struct NamedFile<'a> {
    field: &'static str,
    path: &'a Path,
    is_secret: bool,
}

impl NamedFile<'_> {
    fn error(self, message: impl Into<String>) -> ConfigError {
        ConfigError {
            file: self.path.to_owned(),
            line: 0,
            field: self.field.to_owned(),
            kind: ConfigErrorKind::Environment,
            message: message.into(),
        }
    }

    fn read(self) -> Result<Vec<u8>, ConfigError> {
        let unreadable =
            |error| self.error(format!("cannot read the file ({error}): check the path and its permissions"));
        // Opening a named pipe would block.
        let metadata = fs::metadata(self.path).map_err(unreadable)?;
        if !metadata.is_file() || metadata.len() > MAX_FILE {
            return Err(self.error("this is not a regular file of at most 1 MiB: check the path"));
        }
        let mode = metadata.mode() & 0o777;
        if self.is_secret && mode & TOO_OPEN != 0 {
            return Err(self
                .error(format!("other users have access to the file (mode {mode:o}): run chmod 600 on it")));
        }
        let mut bytes = Vec::new();
        File::open(self.path)
            .and_then(|file| file.take(MAX_FILE).read_to_end(&mut bytes))
            .map_err(unreadable)?;
        Ok(bytes)
    }
}

fn tls(files: &AdminTls) -> Result<Tls, Vec<ConfigError>> {
    let cert = NamedFile { field: "admin.tls_cert", path: &files.cert, is_secret: false };
    let key = NamedFile { field: "admin.tls_key", path: &files.key, is_secret: true };
    let (chain, private_key) = match (certificate_chain(cert), private_key(key)) {
        (Ok(chain), Ok(private_key)) => (chain, private_key),
        (chain, private_key) => return Err([chain.err(), private_key.err()].into_iter().flatten().collect()),
    };
    let expiry = chain.first().and_then(|own| certificate_expiry::not_after(own));
    let config = ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, private_key));
    config.map(|config| Tls { config: config.into(), expiry }).map_err(|error| {
        vec![match error {
            rustls::Error::InconsistentKeys(_) => key.error(
                "the key does not belong to the first certificate in admin.tls_cert: use the matching files, with \
                 this member's certificate first",
            ),
            rustls::Error::InvalidCertificate(_) => {
                cert.error(format!("cannot use the first certificate ({error}): use an X.509 version 3 certificate"))
            }
            _ => key.error("cannot use the key: use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits"),
        }]
    })
}

fn certificate_chain(file: NamedFile<'_>) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&file.read()?).collect();
    chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| {
        file.error("the file has no complete certificate: use a PEM file with BEGIN CERTIFICATE")
    })
}

fn private_key(file: NamedFile<'_>) -> Result<PrivateKeyDer<'static>, ConfigError> {
    // The parser's error is not shown, because it can quote the key.
    PrivateKeyDer::from_pem_slice(&file.read()?).map_err(|_| {
        file.error("the file has no complete private key: use a PEM file with BEGIN PRIVATE KEY, without a passphrase")
    })
}

fn tokens(path: &Path) -> Result<Tokens, Vec<ConfigError>> {
    let file = NamedFile { field: "admin.token_file", path, is_secret: true };
    let bytes = file.read().map_err(|error| vec![error])?;
    Tokens::parse(&String::from_utf8_lossy(&bytes)).map_err(|errors| {
        errors
            .into_iter()
            .map(|TokenError { line, message }| ConfigError { line, ..file.error(message) })
            .collect()
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn write(path: &Path, text: &str, mode: u32) {
        fs::write(path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// Writes a new certificate for `localhost`, its key and a token file to `directory`.
    pub(crate) fn valid_files(directory: &Path) -> (AdminTls, CertificateDer<'static>) {
        files_expiring_in(directory, 2100)
    }

    fn files_expiring_in(directory: &Path, year: i32) -> (AdminTls, CertificateDer<'static>) {
        let mut parameters = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
        parameters.not_after = rcgen::date_time_ymd(year, 1, 1);
        let signing_key = rcgen::KeyPair::generate().unwrap();
        let issued = rcgen::CertifiedKey { cert: parameters.self_signed(&signing_key).unwrap(), signing_key };
        let pem = |label: &str, der: &[u8]| {
            format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", data_encoding::BASE64.encode(der))
        };
        let [cert, key, tokens] = ["cert", "key", "tokens"].map(|name| directory.join(name));
        write(&cert, &pem("CERTIFICATE", issued.cert.der()), 0o644);
        write(&key, &pem("PRIVATE KEY", &issued.signing_key.serialize_der()), 0o640);
        write(&tokens, "ci read-write 0123456789abcdef\n", 0o600);
        (AdminTls { cert, key, token_file: Some(tokens) }, issued.cert.der().clone())
    }

    #[test]
    fn certificate_expiry_follows_a_reload() {
        let directory = tempfile::tempdir().unwrap();
        let load = |year| Credentials::load(&files_expiring_in(directory.path(), year).0).unwrap();
        let in_force = load(2030);
        assert_eq!(in_force.certificate_expiry(), Some(1_893_456_000));
        in_force.clone().replace(&load(2050));
        assert_eq!(in_force.certificate_expiry(), Some(2_524_608_000));
    }

    #[test]
    fn each_bad_file_is_named_with_its_setting() {
        let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let other_key = fs::read_to_string(valid_files(other.path()).0.key).unwrap();
        let not_der = |label: &str| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
        for (name, text, mode, expected) in [
            ("cert", "", 0o644, "cert: admin.tls_cert: the file has no complete certificate"),
            (
                "cert",
                &not_der("CERTIFICATE"),
                0o644,
                "cert: admin.tls_cert: cannot use the first certificate",
            ),
            ("key", &other_key[..80], 0o600, "key: admin.tls_key: the file has no complete private key"),
            ("key", &not_der("PRIVATE KEY"), 0o600, "key: admin.tls_key: cannot use the key"),
            ("key", &other_key, 0o600, "key: admin.tls_key: the key does not belong"),
            ("key", &other_key, 0o644, "key: admin.tls_key: other users have access"),
            ("tokens", "", 0o660, "tokens: admin.token_file: other users have access"),
            ("tokens", "\nci admin 0123456789abcdef", 0o600, "tokens:2: admin.token_file: the second word"),
        ] {
            let (files, _) = valid_files(directory.path());
            assert!(Credentials::load(&files).is_ok());
            write(&directory.path().join(name), text, mode);
            let errors = Credentials::load(&files).err().expect(expected);
            assert!(errors.len() == 1 && errors[0].to_string().contains(expected), "{expected}: {errors:?}");
        }
    }

    #[test]
    fn errors_in_all_files_are_reported_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("missing");
        let files =
            AdminTls { cert: missing.clone(), key: directory.path().into(), token_file: Some(missing) };
        let fields: Vec<_> =
            Credentials::load(&files).err().unwrap().into_iter().map(|error| error.field).collect();
        assert_eq!(fields, ["admin.tls_cert", "admin.tls_key", "admin.token_file"]);
    }
}
