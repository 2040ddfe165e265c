//! SCRAM-SHA-256 without the password (RFC 5802, RFC 7677): the proxy authenticates the client and then logs in as the client.
//!
//! ```text
//!   client                       proxy, which knows the verifier                   server
//!   ------                       -------------------------------                   ------
//!   proof  ------------------->  ClientKey = proof XOR HMAC(StoredKey, AuthMessage)
//!                                its own proof, from ClientKey  ---------------->  accepts
//! ```
//!
//! The stored form of a password ([`Verifier`]) can check a proof but cannot create one. A client that proves its knowledge of
//! the password reveals its ClientKey to anyone who has the verifier. With this key the proxy can log in as the user wherever the
//! same verifier is stored: on every member, until the password changes.
//!
//! The client's messages cannot be forwarded as they are: they may be bound to the certificate that the client saw, which is the
//! proxy's.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// The mechanism without channel binding.
pub const PLAIN: &str = "SCRAM-SHA-256";
/// The mechanism with channel binding.
pub const PLUS: &str = "SCRAM-SHA-256-PLUS";
/// The GS2 header for the only type of channel binding that PostgreSQL supports.
const BOUND: &str = "p=tls-server-end-point,,";

type Key = [u8; 32];

/// What PostgreSQL stores of a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    iterations: u32,
    salt: Vec<u8>,
    stored_key: Key,
    server_key: Key,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Verifier(..)")
    }
}

impl Verifier {
    /// Parses `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`, the format of `pg_authid`.
    pub fn parse(text: &str) -> Option<Self> {
        let (salted, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let (iterations, salt) = salted.split_once(':')?;
        let (stored_key, server_key) = keys.split_once(':')?;
        let key = |text| BASE64_STANDARD.decode(text).ok()?.try_into().ok();
        Some(Self {
            iterations: iterations.parse().ok()?,
            salt: BASE64_STANDARD.decode(salt).ok()?,
            stored_key: key(stored_key)?,
            server_key: key(server_key)?,
        })
    }
}

/// The ClientKey that a client has revealed by its proof. It suffices to log in as that client.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientKey {
    key: Key,
    verifier: Verifier,
}

impl std::fmt::Debug for ClientKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientKey(..)")
    }
}

/// Why an exchange failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// The message is not valid SCRAM.
    #[error("malformed SCRAM message")]
    Malformed,
    /// An attacker between client and proxy has removed the mechanism with channel binding from the list.
    #[error(
        "The client supports SCRAM channel binding but thinks the server does not. However, this server does support channel binding."
    )]
    Downgraded,
    /// The client saw a certificate other than the proxy's.
    #[error("SCRAM channel binding check failed")]
    Unbound,
}

/// A server's challenge: nonce, salt and iteration count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    nonce: String,
    salt: String,
    iterations: u32,
}

impl Challenge {
    /// Parses the server's first message.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn parse(message: &[u8]) -> Result<Self, ScramError> {
        let text = std::str::from_utf8(message).map_err(|_| ScramError::Malformed)?;
        let mut fields = text.split(',');
        let mut field = |name| fields.next().and_then(|field| field.strip_prefix(name));
        let nonce = field("r=");
        let salt = field("s=");
        let iterations = field("i=");
        let iterations = iterations.and_then(|count| count.parse().ok());
        Ok(Self {
            nonce: nonce.ok_or(ScramError::Malformed)?.to_owned(),
            salt: salt.ok_or(ScramError::Malformed)?.to_owned(),
            iterations: iterations.ok_or(ScramError::Malformed)?,
        })
    }

    /// Whether the challenge is for the password of this verifier: every new password has its own salt.
    pub fn is_of(&self, verifier: &Verifier) -> bool {
        self.iterations == verifier.iterations && self.salt == BASE64_STANDARD.encode(&verifier.salt)
    }
}

/// The server's side of an exchange with a client.
#[derive(Debug)]
pub struct ScramServer {
    /// The hash of the proxy's certificate, if channel binding was offered.
    binding: Option<Vec<u8>>,
    gs2_header: String,
    bound: bool,
    client_first: String,
    server_first: String,
    nonce: String,
}

impl ScramServer {
    /// Processes the client's first message and the mechanism it has chosen, and prepares the challenge with the real server's
    /// salt and iteration count. The nonce must be printable and contain no comma.
    ///
    /// # Errors
    /// The reason, which is sent to the client.
    pub fn begin(
        binding: Option<Vec<u8>>,
        mechanism: &[u8],
        message: &[u8],
        challenge: &Challenge,
        nonce: &str,
    ) -> Result<Self, ScramError> {
        let text = std::str::from_utf8(message).map_err(|_| ScramError::Malformed)?;
        let mut commas = text.match_indices(',').map(|(at, _)| at);
        let header = commas.nth(1).ok_or(ScramError::Malformed)?;
        let (gs2_header, bare) = text.split_at_checked(header + 1).ok_or(ScramError::Malformed)?;
        let bound = mechanism == PLUS.as_bytes();
        match gs2_header.as_bytes().first() {
            Some(b'p') if bound && binding.is_some() && gs2_header == BOUND => {}
            Some(b'n') if !bound => {}
            Some(b'y') if !bound && binding.is_none() => {}
            Some(b'y') if !bound => return Err(ScramError::Downgraded),
            _ => return Err(ScramError::Malformed),
        }
        let theirs = bare.split(',').find_map(|field| field.strip_prefix("r="));
        let nonce = format!("{}{nonce}", theirs.ok_or(ScramError::Malformed)?);
        let Challenge { salt, iterations, .. } = challenge;
        Ok(Self {
            binding,
            gs2_header: gs2_header.to_owned(),
            bound,
            client_first: bare.to_owned(),
            server_first: format!("r={nonce},s={salt},i={iterations}"),
            nonce,
        })
    }

    /// The challenge for the client.
    pub fn message(&self) -> &[u8] {
        self.server_first.as_bytes()
    }

    /// Processes the client's final message. Returns its key and the server's proof if the client's proof is correct; `None` if
    /// it is wrong or there is no verifier.
    ///
    /// # Errors
    /// The reason, which is sent to the client.
    pub fn finish(
        &self,
        message: &[u8],
        verifier: Option<&Verifier>,
    ) -> Result<Option<(ClientKey, String)>, ScramError> {
        let text = std::str::from_utf8(message).map_err(|_| ScramError::Malformed)?;
        let (without_proof, proof) = text.rsplit_once(",p=").ok_or(ScramError::Malformed)?;
        let mut fields = without_proof.split(',');
        let mut field = |name| fields.next().and_then(|field| field.strip_prefix(name));
        let bound_to = field("c=");
        let nonce = field("r=");
        let mut expected = self.gs2_header.clone().into_bytes();
        if self.bound {
            expected.extend_from_slice(self.binding.as_deref().unwrap_or_default());
        }
        if bound_to != Some(BASE64_STANDARD.encode(expected).as_str()) {
            return Err(ScramError::Unbound);
        }
        if nonce != Some(self.nonce.as_str()) {
            return Err(ScramError::Malformed);
        }
        let proof: Key = BASE64_STANDARD
            .decode(proof)
            .ok()
            .and_then(|proof| proof.try_into().ok())
            .ok_or(ScramError::Malformed)?;
        let Some(verifier) = verifier else { return Ok(None) };
        let auth_message = format!("{},{},{without_proof}", self.client_first, self.server_first);
        let key = xor(proof, &sign(&verifier.stored_key, &auth_message));
        if !bool::from(Sha256::digest(key).as_slice().ct_eq(&verifier.stored_key)) {
            return Ok(None);
        }
        let ours = BASE64_STANDARD.encode(sign(&verifier.server_key, &auth_message));
        let key = ClientKey {
            key,
            verifier: verifier.clone(),
        };
        Ok(Some((key, format!("v={ours}"))))
    }
}

/// The client's side of an exchange with a server. It uses no channel binding, since the connection is the proxy's own.
#[derive(Debug)]
pub struct ScramClient {
    nonce: String,
    challenge: Option<Challenge>,
    server_proof: Option<String>,
}

impl ScramClient {
    /// Starts an exchange. The nonce must be printable and contain no comma.
    pub fn new(nonce: String) -> Self {
        Self {
            nonce,
            challenge: None,
            server_proof: None,
        }
    }

    /// The first message.
    pub fn message(&self) -> String {
        format!("n,,{}", self.first())
    }

    fn first(&self) -> String {
        // PostgreSQL takes the user from the StartupMessage.
        format!("n=,r={}", self.nonce)
    }

    /// Processes the server's first message.
    ///
    /// # Errors
    /// The message is malformed or belongs to another exchange.
    pub fn receive_challenge(&mut self, message: &[u8]) -> Result<&Challenge, ScramError> {
        let challenge = Challenge::parse(message)?;
        if !challenge.nonce.starts_with(&self.nonce) || challenge.nonce.len() == self.nonce.len() {
            return Err(ScramError::Malformed);
        }
        Ok(self.challenge.insert(challenge))
    }

    /// The final message. Without a key, its proof is certainly wrong, so that the server reports the failure itself.
    pub fn prove(&mut self, key: Option<&ClientKey>) -> String {
        let Some(Challenge {
            nonce,
            salt,
            iterations,
        }) = &self.challenge
        else {
            return String::new();
        };
        let without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!(
            "{},r={nonce},s={salt},i={iterations},{without_proof}",
            self.first()
        );
        let proof = key.map_or([0; 32], |key| {
            let ours = sign(&key.verifier.server_key, &auth_message);
            self.server_proof = Some(format!("v={}", BASE64_STANDARD.encode(ours)));
            xor(key.key, &sign(&key.verifier.stored_key, &auth_message))
        });
        format!("{without_proof},p={}", BASE64_STANDARD.encode(proof))
    }

    /// Whether the server has proven in turn that it knows the verifier.
    pub fn is_proven_by(&self, message: &[u8]) -> bool {
        let expected = self.server_proof.as_ref();
        expected.is_some_and(|expected| expected.as_bytes() == message)
    }
}

impl ClientKey {
    /// Whether the key answers this challenge; not after the password has changed.
    pub fn fits(&self, challenge: &Challenge) -> bool {
        challenge.is_of(&self.verifier)
    }
}

/// Creates a random nonce, printable and without a comma.
pub fn nonce() -> Option<String> {
    let mut bytes = [0; 18];
    getrandom::fill(&mut bytes).ok()?;
    Some(BASE64_STANDARD.encode(bytes))
}

fn sign(key: &Key, text: &str) -> Key {
    let Ok(mut mac) = <Hmac<Sha256> as KeyInit>::new_from_slice(key) else {
        // Cannot happen: HMAC accepts keys of any length.
        return [0; 32];
    };
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().into()
}

fn xor(mut one: Key, other: &Key) -> Key {
    for (byte, with) in one.iter_mut().zip(other) {
        *byte ^= with;
    }
    one
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 7677, section 3; the password is "pencil".
    const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SERVER_FIRST: &str =
        "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
    const CLIENT_LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
         p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const SERVER_LAST: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";
    /// The verifier of that password.
    const VERIFIER: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
        WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

    fn exchange(binding: Option<&[u8]>, mechanism: &str, header: &str) -> Result<ScramServer, ScramError> {
        let challenge = Challenge::parse(SERVER_FIRST.as_bytes()).unwrap();
        let first = format!("{header}n=user,r={CLIENT_NONCE}");
        let binding = binding.map(<[u8]>::to_vec);
        ScramServer::begin(
            binding,
            mechanism.as_bytes(),
            first.as_bytes(),
            &challenge,
            SERVER_NONCE,
        )
    }

    #[test]
    fn the_rfc_example_authenticates_and_yields_a_reusable_client_key() {
        let verifier = Verifier::parse(VERIFIER).unwrap();
        let scram_server = exchange(None, PLAIN, "n,,").unwrap();
        assert_eq!(scram_server.message(), SERVER_FIRST.as_bytes());
        let (key, ours) = scram_server
            .finish(CLIENT_LAST.as_bytes(), Some(&verifier))
            .unwrap()
            .unwrap();
        assert_eq!(ours, SERVER_LAST);
        // Another server with the same verifier, with the proxy as its client.
        let mut scram_client = ScramClient::new("abc".to_owned());
        let challenge = Challenge::parse(SERVER_FIRST.as_bytes()).unwrap();
        let message = scram_client.message();
        let scram_server =
            ScramServer::begin(None, PLAIN.as_bytes(), message.as_bytes(), &challenge, "def").unwrap();
        let asked = scram_client.receive_challenge(scram_server.message()).unwrap();
        assert!(key.fits(asked));
        let proof = scram_client.prove(Some(&key));
        let (same, ours) = scram_server
            .finish(proof.as_bytes(), Some(&verifier))
            .unwrap()
            .unwrap();
        assert!(same == key && scram_client.is_proven_by(ours.as_bytes()));
        assert!(!scram_client.is_proven_by(b"v=AAAA"));
        // A client without the key is refused, and so is every client if the user does not exist.
        let garbage = scram_client.prove(None);
        assert!(
            scram_server
                .finish(garbage.as_bytes(), Some(&verifier))
                .unwrap()
                .is_none()
        );
        assert!(scram_server.finish(proof.as_bytes(), None).unwrap().is_none());
    }

    #[test]
    fn a_different_verifier_is_detected_by_salt_or_iteration_count() {
        let verifier = Verifier::parse(VERIFIER).unwrap();
        let challenge = |text: &str| Challenge::parse(text.as_bytes()).unwrap();
        assert!(challenge(SERVER_FIRST).is_of(&verifier));
        assert!(!challenge(&SERVER_FIRST.replace("s=W22", "s=X22")).is_of(&verifier));
        assert!(!challenge(&SERVER_FIRST.replace("4096", "8192")).is_of(&verifier));
    }

    #[test]
    fn a_client_that_is_bound_to_another_certificate_is_refused() {
        let ours = [7; 32];
        let theirs = [8; 32];
        let scram_server = exchange(Some(&ours), PLUS, BOUND).unwrap();
        let last = |bound_to: &[u8]| {
            let bound = BASE64_STANDARD.encode([BOUND.as_bytes(), bound_to].concat());
            let proof = BASE64_STANDARD.encode([0; 32]);
            format!("c={bound},r={CLIENT_NONCE}{SERVER_NONCE},p={proof}")
        };
        let verifier = Verifier::parse(VERIFIER).unwrap();
        let finish_with = |bound_to: &[u8]| scram_server.finish(last(bound_to).as_bytes(), Some(&verifier));
        assert_eq!(finish_with(&ours), Ok(None));
        assert_eq!(finish_with(&theirs), Err(ScramError::Unbound));
        let refused = |binding, mechanism, header| exchange(binding, mechanism, header).unwrap_err();
        assert_eq!(refused(Some(&ours), PLAIN, "y,,"), ScramError::Downgraded);
        assert_eq!(refused(None, PLUS, BOUND), ScramError::Malformed);
        assert_eq!(refused(Some(&ours), PLUS, "n,,"), ScramError::Malformed);
        assert!(exchange(Some(&ours), PLAIN, "n,,").is_ok() && exchange(None, PLAIN, "y,,").is_ok());
    }

    #[test]
    fn invalid_scram_messages_are_malformed() {
        for text in ["", "r=a", "r=a,s=b,i=c", "s=b,r=a,i=1"] {
            assert!(Challenge::parse(text.as_bytes()).is_err(), "{text}");
        }
        for text in ["", "md5abc", "SCRAM-SHA-256$4096:AA==$AA==:AA=="] {
            assert!(Verifier::parse(text).is_none(), "{text}");
        }
        let scram_server = exchange(None, PLAIN, "n,,").unwrap();
        for text in ["", "c=biws", "c=biws,r=x,p=AA=="] {
            assert!(scram_server.finish(text.as_bytes(), None).is_err(), "{text}");
        }
    }
}
