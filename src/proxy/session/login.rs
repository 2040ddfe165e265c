//! Logs a session in at another server and restores its state there.
//!
//! The client is not involved: it cannot repeat its own authentication, since both sides of SCRAM contribute a random nonce. So
//! the proxy logs in as the user by one of these means, or not at all:
//!
//! - the server requires nothing: `trust`;
//! - what the client has shown at its own log-in: the key of its SCRAM proof (`scram`), a password, or knowledge of the password
//!   whose md5 hash is stored;
//! - the user's password in `proxy.auth_file`.
//!
//! A server that has not proven its identity gets no cleartext password and no md5 hash ([`Login::untrusted`]), because others
//! could reuse them.
//!
//! The log-in may begin while the server is still a standby, so that no client waits for it after the promotion. The session then
//! waits ([`Step::AwaitingPromotion`]) until [`Login::arrive`] is called.
//!
//! No session is created that the client could not have created itself: a user is logged in only after the first server has
//! accepted it, and only as the same role.

use super::backend::BackendState;
use super::description::{Description, DescriptionHasher};
use super::difference::REQUIRE_PRIMARY;
use super::frame::{Framer, Piece, ProtocolViolation, columns, encode, push_message};
use super::key::BackendKey;
use super::marks::Fixed;
use super::notice::field;
use super::scram::{PLAIN, ScramClient, nonce};
use super::state::{SessionState, needs_read_committed};
use super::userlist::Credentials;
use md5::{Digest, Md5};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};

/// The maximum length of a server's message during the log-in, in bytes.
const MOST: usize = 1 << 20;
const RESET: &[u8] = b"DISCARD ALL\0";
/// Precedes the reset, which undoes it. The reset cannot share a transaction with another statement.
const BEFORE_RESET: &[u8] = b"SET default_transaction_isolation = 'read committed'\0";

/// Why a session could not log in at another server.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The server requires credentials that the proxy does not have.
    #[error("the server requires {0}, which the proxy cannot provide for this user")]
    Secret(&'static str),
    /// The server has sent another salt, as it also does for an expired password.
    #[error(
        "the user's password was changed, was set again to the same value, or has expired since the login"
    )]
    OtherPassword,
    /// The server did not prove that it knows the password, or violated SCRAM.
    #[error("authentication failed: {0}")]
    Scram(String),
    /// The server refused the log-in.
    #[error("the server rejected the session: {message} ({code})")]
    Refused {
        /// The SQLSTATE.
        code: String,
        /// The message, in the server's language.
        message: String,
    },
    /// The server differs from the previous one.
    #[error("{0} differs on the new server")]
    Differs(String),
    /// A new connection has other defaults than the session had.
    #[error("the defaults set by ALTER ROLE or ALTER DATABASE have changed since the login")]
    OtherDefaults,
    /// The client could not log in there with the credentials that it has presented.
    #[error("pg_hba.conf of the new server does not admit the client")]
    NotAdmitted,
    /// The proxy cannot read the role or the objects of the database.
    #[error(
        "the server rejects the proxy's own login, so the session's state cannot be verified. Hint: check \
        pg_hba.conf and the password in the node file, then run `matriarch reload`"
    )]
    ProxyRejected,
    /// The session has state that cannot be restored.
    #[error("{0}")]
    Fixed(Fixed),
    /// The server is a standby.
    #[error("the new server does not accept writes")]
    Standby,
    /// The server violated PostgreSQL's protocol or sent an unexpected message.
    #[error("invalid or unexpected message from the server")]
    ProtocolViolation,
}

impl LoginError {
    /// A setting is not the same.
    pub(super) fn differs(name: &[u8]) -> Self {
        Self::Differs(String::from_utf8_lossy(name).into_owned())
    }

    /// Whether a retry may succeed: the server is starting up, shutting down, has no free connection, or has not been promoted
    /// yet.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Refused { code, .. } => matches!(code.as_str(), "57P03" | "53300"),
            Self::Standby => true,
            _ => false,
        }
    }
}

impl From<ProtocolViolation> for LoginError {
    fn from(_: ProtocolViolation) -> Self {
        Self::ProtocolViolation
    }
}

/// The kind of server that a session logs in at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// The primary.
    Primary,
    /// A standby that is about to be promoted.
    Standby,
}

/// What to do next.
#[derive(Debug)]
pub enum Step {
    /// Wait for more bytes from the server.
    More,
    /// Send these bytes to the server.
    Send(Vec<u8>),
    /// The session is ready at a standby that is about to be promoted.
    AwaitingPromotion,
    /// The session is ready and idle. The connection has everything that it relies on.
    Done(BackendState),
}

#[derive(Debug)]
enum Stage {
    /// The server authenticates the user.
    Authenticating,
    /// The connection is being reset. The number of ReadyForQuery messages that precede that of the reset.
    Resetting(u8),
    /// The state is being restored.
    Repeating {
        /// The number of ReadyForQuery messages still to come.
        ready: usize,
        /// The types by which the client encodes values, for each statement that the server has not described yet.
        types: std::vec::IntoIter<Description>,
    },
    /// The session waits for the promotion, or for the server to confirm it.
    Waiting,
}

/// The SCRAM exchange, by the credentials that are known.
enum Scram {
    Password(ScramSha256),
    Key(ScramClient),
}

/// A log-in at another server. It does no I/O itself.
pub struct Login {
    session: SessionState,
    /// What the connection has.
    server: BackendState,
    credentials: Credentials,
    untrusted: bool,
    framer: Framer,
    body: Vec<u8>,
    scram: Option<Scram>,
    /// The server has proven that it knows the password, or SCRAM was not used.
    proven: bool,
    admitted: bool,
    at: At,
    stage: Stage,
    /// The types of the last prepared statement, while they arrive.
    described: Option<DescriptionHasher>,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login")
            .field("stage", &self.stage)
            .finish_non_exhaustive()
    }
}

impl Login {
    /// Starts the log-in; the returned bytes are the first to be sent to the server.
    pub fn new(session: SessionState, credentials: Credentials, at: At) -> (Self, Vec<u8>) {
        let first = session.startup.to_vec();
        let login = Self {
            session,
            server: BackendState::default(),
            credentials,
            untrusted: false,
            framer: Framer::default(),
            body: Vec::new(),
            scram: None,
            proven: true,
            admitted: false,
            at,
            stage: Stage::Authenticating,
            described: None,
        };
        (login, first)
    }

    fn reset(&mut self, out: &mut Vec<u8>) {
        let is_preceded = needs_read_committed(&self.server.parameters);
        if is_preceded {
            push_message(out, b'Q', &[BEFORE_RESET]);
        }
        push_message(out, b'Q', &[RESET]);
        self.stage = Stage::Resetting(is_preceded.into());
    }

    /// Continues after the promotion. The returned bytes make the server report whether it is the primary.
    pub fn arrive(&mut self) -> Vec<u8> {
        self.at = At::Primary;
        if self.has_to_ask_for_role() {
            encode(b'Q', &[REQUIRE_PRIMARY])
        } else {
            encode(b'S', &[])
        }
    }

    /// Whether the server has to be the primary, and does not report whether it is.
    fn has_to_ask_for_role(&self) -> bool {
        self.at == At::Primary && self.server.parameters.get(b"in_hot_standby").is_none()
    }

    /// Marks the server as one that has not proven its identity.
    pub fn untrusted(mut self) -> Self {
        self.untrusted = true;
        self
    }

    /// Processes bytes from the server, split anywhere.
    ///
    /// # Errors
    /// The log-in has failed and the connection has to be closed.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Step, LoginError> {
        let mut at = 0;
        let mut out = Vec::new();
        while let Some(piece) = self.framer.next(bytes, &mut at)? {
            match piece {
                Piece::Head { length, .. } if length > MOST => return Err(LoginError::ProtocolViolation),
                Piece::Head { .. } => self.body.clear(),
                Piece::Body(range) => self.body.extend_from_slice(bytes.get(range).unwrap_or_default()),
                Piece::End { kind } => {
                    let body = std::mem::take(&mut self.body);
                    if self.process_message(kind, &body, &mut out)? {
                        if self.at == At::Standby {
                            self.stage = Stage::Waiting;
                            return Ok(Step::AwaitingPromotion);
                        }
                        return Ok(Step::Done(std::mem::take(&mut self.server)));
                    }
                }
            }
        }
        Ok(if out.is_empty() {
            Step::More
        } else {
            Step::Send(out)
        })
    }

    /// Processes one message; returns whether the log-in is complete.
    fn process_message(&mut self, kind: u8, body: &[u8], out: &mut Vec<u8>) -> Result<bool, LoginError> {
        match kind {
            b'E' if self.has_to_ask_for_role()
                && field(body, b'C') == Some(b"0A000")
                && field(body, b'R') == Some(b"call_bool_check_hook") =>
            {
                return Err(LoginError::Standby);
            }
            b'E' => {
                let text = |kind| String::from_utf8_lossy(field(body, kind).unwrap_or_default()).into_owned();
                return Err(LoginError::Refused {
                    code: text(b'C'),
                    message: text(b'M'),
                });
            }
            b'S' => self
                .server
                .parameters
                .report(body)
                .ok_or(LoginError::ProtocolViolation)?,
            b'N' => {}
            b'R' if !self.admitted => self.authenticate(body, out)?,
            b'K' if self.admitted => {
                self.server.key = Some(BackendKey::of(body).ok_or(LoginError::ProtocolViolation)?);
            }
            b'v' => {}
            b'Z' if self.admitted => return self.ready(body, out),
            b'1' => self.described = Some(DescriptionHasher::default()),
            b't' | b'T' | b'n' if self.described.is_some() => self.describe(kind, body)?,
            b'D' if columns(body).count() == 2 => {
                return Err(LoginError::differs(columns(body).next().unwrap_or_default()));
            }
            b'C' | b'T' | b'D' | b'2' | b'3' => {}
            _ => return Err(LoginError::ProtocolViolation),
        }
        Ok(false)
    }

    /// Checks that a restored statement has the types by which the client encodes values.
    fn describe(&mut self, kind: u8, body: &[u8]) -> Result<(), LoginError> {
        let Some(mut described) = self.described.take() else {
            return Err(LoginError::ProtocolViolation);
        };
        described.begin(kind);
        described.take(body);
        if kind == b't' {
            self.described = Some(described);
            return Ok(());
        }
        let Stage::Repeating { types, .. } = &mut self.stage else {
            return Err(LoginError::ProtocolViolation);
        };
        if types.next().ok_or(LoginError::ProtocolViolation)? != described.finish() {
            let what = "the type of a prepared statement's parameter or column";
            return Err(LoginError::Differs(what.to_owned()));
        }
        Ok(())
    }

    fn authenticate(&mut self, body: &[u8], out: &mut Vec<u8>) -> Result<(), LoginError> {
        let (code, rest) = body
            .split_first_chunk::<4>()
            .ok_or(LoginError::ProtocolViolation)?;
        let user = self.session.user().unwrap_or_default();
        match u32::from_be_bytes(*code) {
            0 if self.proven => self.admitted = true,
            0 => {
                return Err(LoginError::Scram(
                    "the server did not complete the SCRAM exchange".to_owned(),
                ));
            }
            3 | 5 if self.untrusted => {
                return Err(LoginError::Secret(
                    "a cleartext or MD5 password over an unverified connection (use SCRAM, \
                     or set proxy.sslmode to verify-ca or verify-full)",
                ));
            }
            3 => {
                let Credentials::Password(password) = &self.credentials else {
                    return Err(LoginError::Secret("a password"));
                };
                push_message(out, b'p', &[password.as_bytes(), &[0]]);
            }
            5 => {
                let salt = rest.try_into().map_err(|_| LoginError::ProtocolViolation)?;
                let hash = match &self.credentials {
                    Credentials::Password(password) => md5_hash(user.as_bytes(), password.as_bytes(), salt),
                    Credentials::Md5(hash) => salted(hash, salt),
                    _ => return Err(LoginError::Secret("an MD5 password")),
                };
                push_message(out, b'p', &[hash.as_bytes(), &[0]]);
            }
            10 => self.begin_scram(rest, out)?,
            11 => match (self.scram.as_mut(), &self.credentials) {
                (Some(Scram::Password(scram)), _) => {
                    scram.update(rest).map_err(failed)?;
                    push_message(out, b'p', &[scram.message()]);
                }
                (Some(Scram::Key(scram_client)), Credentials::Key(key)) => {
                    if !key.fits(
                        scram_client
                            .receive_challenge(rest)
                            .map_err(|_| LoginError::ProtocolViolation)?,
                    ) {
                        return Err(LoginError::OtherPassword);
                    }
                    push_message(out, b'p', &[scram_client.prove(Some(key)).as_bytes()]);
                }
                _ => return Err(LoginError::ProtocolViolation),
            },
            12 => {
                match self.scram.take().ok_or(LoginError::ProtocolViolation)? {
                    Scram::Password(mut scram) => scram.finish(rest).map_err(failed)?,
                    Scram::Key(scram_client) if scram_client.is_proven_by(rest) => {}
                    Scram::Key(_) => {
                        let why = "the server's SCRAM signature is invalid";
                        return Err(LoginError::Scram(why.to_owned()));
                    }
                }
                self.proven = true;
            }
            _ => {
                return Err(LoginError::Secret(
                    "Kerberos, SSPI or another unsupported authentication method",
                ));
            }
        }
        Ok(())
    }

    fn begin_scram(&mut self, mechanisms: &[u8], out: &mut Vec<u8>) -> Result<(), LoginError> {
        let known = |name: &[u8]| name == PLAIN.as_bytes();
        if self.scram.is_some() || !mechanisms.split(|byte| *byte == 0).any(known) {
            return Err(LoginError::ProtocolViolation);
        }
        let (scram, first) = match &self.credentials {
            Credentials::Password(password) => {
                let scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
                let first = scram.message().to_vec();
                (Scram::Password(scram), first)
            }
            Credentials::Key(_) => {
                let scram_client = ScramClient::new(nonce().ok_or(LoginError::ProtocolViolation)?);
                let first = scram_client.message().into_bytes();
                (Scram::Key(scram_client), first)
            }
            _ => return Err(LoginError::Secret("a SCRAM password")),
        };
        let length = u32::try_from(first.len()).unwrap_or(u32::MAX).to_be_bytes();
        push_message(out, b'p', &[PLAIN.as_bytes(), &[0], &length, &first]);
        self.scram = Some(scram);
        self.proven = false;
        Ok(())
    }

    fn ready(&mut self, body: &[u8], out: &mut Vec<u8>) -> Result<bool, LoginError> {
        if body != b"I" {
            return Err(LoginError::ProtocolViolation);
        }
        let version = self.server.parameters.get(b"server_version");
        let may_run_trigger = version.is_some_and(|version| version >= b"17".as_slice());
        match &mut self.stage {
            // A login trigger (PostgreSQL 17 and later) may have created state that the session has since removed.
            Stage::Authenticating if may_run_trigger => {
                self.reset(out);
                return Ok(false);
            }
            Stage::Resetting(before @ 1..) => {
                *before -= 1;
                return Ok(false);
            }
            Stage::Authenticating | Stage::Resetting(0) => {
                let asks = self.has_to_ask_for_role();
                if asks {
                    push_message(out, b'Q', &[REQUIRE_PRIMARY]);
                }
                let ready = usize::from(asks) + self.session.restore(&self.server, self.at, out)?;
                let types: Vec<_> = self
                    .session
                    .statements
                    .iter()
                    .map(|one| one.description.clone())
                    .collect();
                // If the server refuses any of it, the log-in fails.
                self.server.restored(&self.session);
                self.stage = Stage::Repeating {
                    ready,
                    types: types.into_iter(),
                };
                return Ok(false);
            }
            Stage::Repeating { ready, types } => {
                *ready = ready.saturating_sub(1);
                if *ready > 0 {
                    return Ok(false);
                }
                if types.next().is_some() {
                    return Err(LoginError::ProtocolViolation);
                }
            }
            Stage::Waiting => {}
        }
        self.server.status = Some(b'I');
        match self.session.differing_at(&self.server, self.at)?.first() {
            Some((name, _)) => Err(LoginError::differs(name)),
            None => Ok(true),
        }
    }
}

/// The answer to an md5 request, from the stored hash and the server's salt.
fn salted(hash: &str, salt: [u8; 4]) -> String {
    let digest = Md5::new().chain_update(hash).chain_update(salt).finalize();
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("md5{hex}")
}

fn failed(error: std::io::Error) -> LoginError {
    LoginError::Scram(error.to_string())
}
