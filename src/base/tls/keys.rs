//! Reads a private key from a PEM file and decrypts it if it has a password, and checks the version of its certificate.

use matriarch_core::config::{Invalid, Secret};
use pkcs8::EncryptedPrivateKeyInfoRef;
use pkcs8::der::Document;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::path::Path;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

const ENCRYPTED: &str = "ENCRYPTED PRIVATE KEY";
const OLD_ENCRYPTION: &str = "Proc-Type: 4,ENCRYPTED";

/// Checks that rustls can use this certificate of a server or a client.
///
/// # Errors
/// It has no extensions, like those of `openssl x509 -req` before OpenSSL 3.2.
pub fn check_version(certificate: &CertificateDer<'_>) -> Result<(), Invalid> {
    match X509Certificate::from_der(certificate) {
        Ok((_, parsed)) if parsed.version() != X509Version::V3 => Err(Invalid::new(
            "the certificate is of X.509 version 1, but version 3 is required. Hint: issue it again with a subjectAltName, such as with \
             `openssl x509 -req -extfile FILE`",
        )),
        _ => Ok(()),
    }
}

/// Reads the first private key of a file, which may also contain certificates.
///
/// # Errors
/// A message that reveals nothing of the key or the password.
pub fn private_key(path: &Path, password: Option<&Secret>) -> Result<PrivateKeyDer<'static>, Invalid> {
    let text = std::fs::read_to_string(path).map_err(Invalid::new)?;
    if text.contains(OLD_ENCRYPTION) {
        let hint = "Hint: convert it with `openssl pkcs8 -topk8 -v2 aes256 -in OLD -out NEW`";
        return Err(Invalid(format!(
            "the key uses legacy PEM encryption, which is not supported. {hint}"
        )));
    }
    let begin = format!("-----BEGIN {ENCRYPTED}-----");
    let end = format!("-----END {ENCRYPTED}-----");
    let section = text.find(&begin).and_then(|from| {
        let to = text.get(from..)?.find(&end)?;
        text.get(from..from + to + end.len())
    });
    let Some(section) = section else {
        return PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(Invalid::new);
    };
    let Some(password) = password else {
        return Err(Invalid::new("the key is encrypted. Hint: set keyfile_password"));
    };
    let (_, encrypted) = Document::from_pem(section).map_err(Invalid::new)?;
    let encrypted = EncryptedPrivateKeyInfoRef::try_from(encrypted.as_bytes()).map_err(Invalid::new)?;
    let decrypted = encrypted.decrypt(password.reveal()).map_err(|_| {
        Invalid::new("could not decrypt the key: keyfile_password is wrong, or the encryption algorithm is not supported")
    })?;
    Ok(PrivatePkcs8KeyDer::from(decrypted.as_bytes().to_vec()).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Runs `openssl` with these arguments.
    fn openssl(args: &str) {
        let out = Command::new("openssl").args(args.split(' ')).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }

    #[test]
    fn a_key_opens_with_its_password_only() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let plain = at("plain");
        let encrypted = at("sealed");
        let old = at("old");
        openssl(&format!(
            "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out {}",
            plain.display()
        ));
        openssl(&format!(
            "pkcs8 -topk8 -v2 aes256 -passout pass:pink -in {} -out {}",
            plain.display(),
            encrypted.display()
        ));
        openssl(&format!(
            "ec -aes256 -passout pass:pink -in {} -out {}",
            plain.display(),
            old.display()
        ));
        let pink = Secret::new("pink");
        let grey = Secret::new("grey");
        let open = private_key(&plain, None).unwrap();
        assert_eq!(
            private_key(&plain, Some(&pink)).unwrap().secret_der(),
            open.secret_der()
        );
        std::assert_matches!(private_key(&encrypted, Some(&pink)), Ok(PrivateKeyDer::Pkcs8(_)));
        let error_of = |path, password| private_key(path, password).unwrap_err().0;
        assert_eq!(
            error_of(&encrypted, None),
            "the key is encrypted. Hint: set keyfile_password"
        );
        assert!(error_of(&encrypted, Some(&grey)).starts_with("could not decrypt the key"));
        assert!(error_of(&old, Some(&pink)).contains("openssl pkcs8 -topk8"));
        assert!(error_of(&at("missing"), None).contains("No such file"));
    }
}
